/*
 * read_page.c
 *		An example of a program that reads the status page.
 *
 *		read_page layout	prints the offset of each field of the page
 *		read_page KEY		prints the leader, the term and other values, one on a line
 *		read_page KEY N		reads until it has seen N terms, and fails if the leader, the term
 *							and the commit index are not equal, as the test writes them
 */
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ipc.h>
#include <sys/shm.h>
#include <time.h>

#include "pgraft_shmem.h"

#define FIELD(name)	printf("%s %zu\n", #name, offsetof(pgraft_status_page, name))

static void
print_layout(void)
{
	FIELD(magic);
	FIELD(layout_version);
	FIELD(size);
	FIELD(creator_pid);
	FIELD(node_id);
	FIELD(creator_start);
	FIELD(heartbeat_ns);
	FIELD(stale_after_ns);
	FIELD(leader_until_ns);
	FIELD(worker_pid);
	FIELD(debug);
	FIELD(worker_start_ns);
	FIELD(fence);
	FIELD(primary_id);
	FIELD(writes_from_ns);
	FIELD(wal_lsn);
	FIELD(pg_role);
	FIELD(commits_in_progress);
	FIELD(writes_until_ns);
	FIELD(sequence);
	FIELD(consensus.state);
	FIELD(consensus.role);
	FIELD(consensus.term);
	FIELD(consensus.leader);
	FIELD(consensus.has_quorum);
	FIELD(consensus.lease_start_ns);
	FIELD(consensus.lease_expires_ns);
	FIELD(consensus.voters);
	FIELD(consensus.reachable);
	FIELD(consensus.last_index);
	FIELD(consensus.commit);
	FIELD(consensus.applied);
	FIELD(consensus.paused);
	FIELD(consensus.pause_ends_unix_ms);
	FIELD(consensus.cluster_version);
	FIELD(consensus.supported_version);
	FIELD(record_lsn);
	FIELD(replication);
	FIELD(impairment);
	FIELD(counters);
	FIELD(node_name);
	FIELD(cluster_id);
	FIELD(leader_address);
	FIELD(last_error);
	FIELD(member_count);
	FIELD(members);
	printf("sizeof_member %zu\n", sizeof(pgraft_member));
	printf("sizeof_page %zu\n", sizeof(pgraft_status_page));
}

static const pgraft_status_page *
attach(const char *key)
{
	int			id = shmget((key_t) strtol(key, NULL, 0), 0, 0);
	const void *page;

	if (id < 0)
	{
		fprintf(stderr, "could not find shared memory segment with key %s: %s\n",
				key, strerror(errno));
		exit(1);
	}
	page = shmat(id, NULL, SHM_RDONLY);
	if (page == (const void *) -1)
	{
		fprintf(stderr, "could not attach to shared memory segment with key %s: %s\n",
				key, strerror(errno));
		exit(1);
	}
	return page;
}

int
main(int argc, char **argv)
{
	const pgraft_status_page *page;
	struct timespec now;
	uint64_t	now_ns;
	pgraft_consensus consensus = {.term = UINT64_MAX};
	uint64_t	last;
	long		seen;
	int			tries;

	if (argc < 2 || argc > 3)
	{
		fprintf(stderr, "usage: read_page layout | KEY [COUNT]\n");
		return 2;
	}
	if (strcmp(argv[1], "layout") == 0)
	{
		print_layout();
		return 0;
	}

	page = attach(argv[1]);
	if (!pgraft_page_valid(page))
	{
		fprintf(stderr, "the segment does not belong to this version of pgraft\n");
		return 1;
	}
	seen = argc == 3 ? atol(argv[2]) : 1;
	do
	{
		last = consensus.term;
		/* The writer may be preempted while it writes. */
		for (tries = 0; !pgraft_read_consensus(page, &consensus); tries++)
		{
			if (tries == 1000)
			{
				fprintf(stderr, "the page is always being written\n");
				return 1;
			}
		}
		if (argc == 3 && (consensus.leader != consensus.term || consensus.commit != consensus.term))
		{
			fprintf(stderr, "torn read: leader %u, term %llu\n",
					consensus.leader, (unsigned long long) consensus.term);
			return 1;
		}
		seen -= consensus.term != last;
	} while (seen > 0);
	clock_gettime(CLOCK_BOOTTIME, &now);
	now_ns = (uint64_t) now.tv_sec * 1000000000 + (uint64_t) now.tv_nsec;

	printf("node_id %u\n", page->node_id);
	printf("node_name %s\n", page->node_name);
	printf("fresh %d\n", pgraft_page_fresh(page, now_ns));
	printf("is_leader %d\n", pgraft_page_is_leader(page, now_ns));
	printf("leader %u\n", consensus.leader);
	printf("term %llu\n", (unsigned long long) consensus.term);
	printf("state %u\n", consensus.state);
	printf("role %u\n", consensus.role);
	printf("members %llu\n", (unsigned long long) page->member_count);
	printf("member2 %u %s %s:%u\n", page->members[1].id, page->members[1].name,
		   page->members[1].host, page->members[1].port);
	return 0;
}
