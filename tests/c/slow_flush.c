/*
 * A library for LD_PRELOAD with which each fdatasync() takes a millisecond longer, as on a disk in
 * a network.
 */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int
fdatasync(int file)
{
	struct timespec rest = {0, 1000000};

	while (nanosleep(&rest, &rest) != 0)
		;
	return (int) syscall(SYS_fdatasync, file);
}
