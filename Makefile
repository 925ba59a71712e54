# Builds, installs and tests pgraft. `make help` lists the targets.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
MAKEFLAGS += --no-print-directory

# PG_CONFIG selects the PostgreSQL installation to build for. The default is pg_config in PATH, or
# PostgreSQL 18 in .pg/18. Clusters and tests use .pg/18 by default, so that they do not install
# pgraft into a PostgreSQL installation of the machine.
ifeq ($(origin PG_CONFIG),undefined)
FETCHED_18 = $(shell .ci/fetch-postgres 18)
PG_CONFIG = $(or $(shell command -v pg_config),$(FETCHED_18))
DEV_PG_CONFIG = $(FETCHED_18)
else
DEV_PG_CONFIG = $(PG_CONFIG)
endif

TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
SOURCES := Cargo.toml Cargo.lock build.rs $(shell find src -name '*.rs')
NEXTEST := $(shell cargo nextest --version >/dev/null 2>&1 && echo yes)

.PHONY: all install uninstall deb rpm repository cluster cluster-status cluster-stop cluster-clean
.PHONY: test test-all test-release test-fast test-units test-simulation test-seeds test-promises
.PHONY: test-cluster test-versions test-sql test-packages test-pgrx test-migration test-images
.PHONY: test-pools test-losses test-times test-turn test-bugs test-extensions packages-to-test
.PHONY: test-upstream test-upgrade test-rpm
.PHONY: simulate simulate-bugs mutants fuzz corpus site demo chaos soak bench bench-patroni bench-drivers
.PHONY: test-ansible lint-ansible
.PHONY: lint clean help

# pgrx declares Rust 1.96, but also builds with 1.95.
PGRX_FLAGS = --ignore-rust-version

# Clusters for trying and testing use programs with few optimizations, which build faster.
LIBRARY_PROFILE = release
RAMD_PROFILE = small
QUICKLY = LIBRARY_PROFILE=quick RAMD_PROFILE=dev DESTDIR=

# Installs the quick build, and begins a command that finds it in PG_CONFIG.
WITH_PGRAFT = pg_config='$(DEV_PG_CONFIG)'; test -n "$$pg_config"; \
	$(MAKE) install PG_CONFIG="$$pg_config" $(QUICKLY) >&2; PG_CONFIG="$$pg_config"

# The recursive call sets the major version for the rules below. It builds the library and ramd at the
# same time, because each build has long phases that use only one processor.
all:
	@major=$$(.ci/pg-major '$(PG_CONFIG)'); \
	$(MAKE) --jobs build-for PG_CONFIG='$(PG_CONFIG)' PG_MAJOR="$$major"

install:
	@major=$$(.ci/pg-major '$(PG_CONFIG)'); \
	$(MAKE) --jobs install-for PG_CONFIG='$(PG_CONFIG)' PG_MAJOR="$$major"

# Debian packages and RPMs for the major version of PG_CONFIG.
DEB_DIR = $(TARGET)/deb
RPM_DIR = $(TARGET)/rpm
deb rpm:
	@major=$$(.ci/pg-major '$(PG_CONFIG)'); \
	$(MAKE) --jobs $@-for PG_CONFIG='$(PG_CONFIG)' PG_MAJOR="$$major"

# All packages for the versions in MAJORS, in a folder for apt and dnf. SIGNING_KEY names a key of
# gpg. A version is downloaded unless its development files are installed.
FORMATS = deb rpm
REPOSITORY = $(TARGET)/repository
repository:
	@for major in $(MAJORS); do \
		if [ -d /usr/include/postgresql/$$major/server ]; then \
			pg_config=/usr/lib/postgresql/$$major/bin/pg_config; \
		elif [ -d /usr/pgsql-$$major/include/server ]; then \
			pg_config=/usr/pgsql-$$major/bin/pg_config; \
		else pg_config="$$(.ci/fetch-postgres $$major)"; fi; \
		for format in $(FORMATS); do \
			$(MAKE) $$format PG_CONFIG="$$pg_config" \
				DEB_DIR='$(REPOSITORY)/deb' RPM_DIR='$(REPOSITORY)/rpm'; \
		done; \
	done
	@.ci/packages/repository '$(REPOSITORY)'

ifdef PG_MAJOR
# Cargo gives the libraries for all major versions the same name.
LIBRARY := $(TARGET)/pg$(PG_MAJOR)/$(LIBRARY_PROFILE)/pgraft.so
# Files that ramd contains.
EMBEDDED := src/bin/ramd/ui.html docs/openapi.yaml conf/postgresql.conf conf/role.sql
# ramd does not depend on the PostgreSQL version.
RAMD := $(TARGET)/$(patsubst dev,debug,$(RAMD_PROFILE))/ramd

.PHONY: build-for install-for deb-for rpm-for
build-for: $(LIBRARY) $(RAMD)
	@echo "pgraft for PostgreSQL $(PG_MAJOR) is built: $(LIBRARY), and $(RAMD)"

# A program is as old as the start of its build, so a source that is saved meanwhile is newer.
STARTED = $(@D)/.started

.PHONY: build-tools
build-tools:
	@.ci/need-build-tools

$(RAMD): $(SOURCES) $(EMBEDDED) | build-tools
	@mkdir -p '$(@D)'; touch '$(STARTED)'
	cargo build --profile $(RAMD_PROFILE) --locked -p pgraft --bin ramd --target-dir '$(TARGET)'
	@touch -r '$(STARTED)' '$@'

# With these prerequisites `make && sudo make install` does not run cargo as root.
$(LIBRARY): $(SOURCES) | build-tools
	@echo "building pgraft for PostgreSQL $(PG_MAJOR); the first build takes minutes ..."
	@mkdir -p '$(@D)'; touch '$(STARTED)'
	PGRX_PG_CONFIG_PATH='$(PG_CONFIG)' cargo build --profile $(LIBRARY_PROFILE) --locked \
		$(PGRX_FLAGS) --no-default-features --features pg$(PG_MAJOR) --target-dir '$(TARGET)'
	@install '$(TARGET)/$(LIBRARY_PROFILE)/libpgraft.so' '$@'
	@touch -r '$(STARTED)' '$@'

install-for: PKGLIBDIR = $(DESTDIR)$(shell $(PG_CONFIG) --pkglibdir)
install-for: SHAREDIR = $(DESTDIR)$(shell $(PG_CONFIG) --sharedir)
install-for: BINDIR = $(DESTDIR)$(shell $(PG_CONFIG) --bindir)
install-for: INCLUDEDIR = $(DESTDIR)$(shell $(PG_CONFIG) --includedir)
# `install -C` does not replace unchanged files, which running servers may have mapped.
install-for: $(LIBRARY) $(RAMD)
	@install -d '$(PKGLIBDIR)' '$(SHAREDIR)/extension' '$(INCLUDEDIR)' '$(BINDIR)'
	@install -C -m 755 '$(LIBRARY)' '$(PKGLIBDIR)/pgraft.so'
	@install -C -m 644 pgraft.control $(wildcard sql/pgraft--*.sql) \
		'$(SHAREDIR)/extension/'
	@install -C -m 644 conf/pgraft.conf '$(SHAREDIR)/pgraft.conf.sample'
	@install -C -m 644 conf/ramd.conf '$(SHAREDIR)/ramd.conf.sample'
	@install -C -m 644 include/pgraft_shmem.h '$(INCLUDEDIR)/pgraft_shmem.h'
	@install -C -m 755 '$(RAMD)' '$(BINDIR)/ramd'
	@ln -f '$(BINDIR)/ramd' '$(BINDIR)/pgraftctl'
	@ln -f '$(BINDIR)/ramd' '$(BINDIR)/pgraft-witness'
	@ln -f '$(BINDIR)/ramd' '$(BINDIR)/pgraft-archive'
	@echo "pgraft is installed for $$('$(PG_CONFIG)' --version) in $(PKGLIBDIR)"

deb-for: $(LIBRARY) $(RAMD)
	@.ci/debian/build-deb '$(PG_MAJOR)' '$(LIBRARY)' '$(RAMD)' '$(DEB_DIR)'

rpm-for: $(LIBRARY) $(RAMD)
	@.ci/rpm/build-rpm '$(PG_MAJOR)' '$(LIBRARY)' '$(RAMD)' '$(RPM_DIR)'
endif

uninstall:
	rm -f "$(DESTDIR)$$('$(PG_CONFIG)' --pkglibdir)/pgraft.so" \
		"$(DESTDIR)$$('$(PG_CONFIG)' --includedir)/pgraft_shmem.h" \
		"$(DESTDIR)$$('$(PG_CONFIG)' --bindir)"/{ramd,pgraftctl,pgraft-witness,pgraft-archive} \
		"$(DESTDIR)$$('$(PG_CONFIG)' --sharedir)"/{pgraft,ramd}.conf.sample \
		"$(DESTDIR)$$('$(PG_CONFIG)' --sharedir)"/extension/pgraft{.control,--*.sql}

# A cluster of three servers for trying pgraft. SHAPE=witness: two servers and a witness. PORT=6000:
# another cluster, on ports from 6000 to 6032. Many shells have a PORT for other purposes.
export CLUSTER_SHAPE = $(SHAPE)
export CLUSTER_PORT = $(if $(filter command line,$(origin PORT)),$(PORT))
CLUSTER = tests/cluster/local

cluster:
	@$(WITH_PGRAFT) $(CLUSTER) up

cluster-status:
	@PG_CONFIG='$(DEV_PG_CONFIG)' $(CLUSTER) status

cluster-stop:
	@PG_CONFIG='$(DEV_PG_CONFIG)' $(CLUSTER) stop

cluster-clean:
	@PG_CONFIG='$(DEV_PG_CONFIG)' $(CLUSTER) clean

# These tests need neither root nor other packages than the build.
test: test-fast test-promises
	@echo "The tests have passed. make test-all runs the others, too."

# Needs root, and installs what the tests need.
test-all: test-fast test-seeds test-bugs test-cluster test-versions test-packages test-pgrx \
	test-upgrade test-extensions test-upstream test-migration test-images test-pools test-rpm \
	test-ansible
	@echo "All tests have passed."

# The same with more repetitions and larger databases, and all cluster tests on each version of
# PostgreSQL.
test-release: export PGRAFT_THOROUGH = 1
test-release:
	@$(MAKE) test-all OF_VERSIONS='all()' IN_MEMORY=

# The deliberate bugs that a few seeds find.
SMOKE_BUGS = VoteNotStored AckBeforeSync QuorumOffByOne NoLeaseOfVoters ChangeBeforeCommit TwoChanges \
	StaleRead TruncateCommitted ApplyTwice SnapshotWithoutMembership WipedVotes VoteForShorterLog \
	FenceBeforeFormerLease FenceWithoutLease FenceOpenInSwitchover NoSecondLook \
	AutoBeginsLate RuleNotWeakened RuleOffByOne StrictIgnored RolesIgnored HandOverForgetsVote ServerlessForgetsLease \
	TwoOnOneDirectory TrialOnAll FailedValueStays LossFromConfirmation FreshWithoutLease FreshOnOtherTimeline \
	RecoveryByLog RecoveryOnNextTimeline GivenUpGoesOn \
	RewindNotRecorded RewindFromAnySource OwnFilesNotRestored LaterCommitsUndone SourceNotConfirmed \
	PromotionWithoutWal LastOfSiteRewound UnarchivedDropped OtherSiteNotRead LeaderAlwaysTrusted RewindForEver \
	WalNotKept StartInRepair PauseMissed RefusedWalDropped HistoriesKept DrillNotReserved DrillArchived \
	DrillFollowed DrillPromoted RestartRepeated ReturnNotAwaited RestartWithoutPause ForeignPauseEnded RestartNotOverseen \
	UpgradeWithoutPause UpgradeNotHeld StandbyNotProved ConversionRepeated ConversionNotUndone \
	SwitchBeforeOpening OpensWithoutStandbys AbortAfterOpening UpgradeNotOverseen KeptForEver

# Tests without PostgreSQL.
test-fast: test-units test-simulation

# ramd looks for libpq in ../lib, and then among the libraries of the machine.
test-units: export NEXTEST_STATUS_LEVEL ?= fail
test-units:
	@mkdir -p '$(TARGET)/debug'; /sbin/ldconfig -p | grep libpq.so.5 >/dev/null || \
		ln -sfn "$$('$(DEV_PG_CONFIG)' --libdir)" '$(TARGET)/debug/lib'
ifdef NEXTEST
	cargo nextest run --locked -p pgraft -p pgraft-history --no-fail-fast
else
	cargo test --locked -p pgraft -p pgraft-history --all-targets --quiet
endif
	cargo test --locked -p pgraft -p pgraft-history --doc --quiet

# All targets of the simulator share one build. The deliberate bugs are off until one is chosen.
SIMULATION = --locked --profile sim -p pgraft-simulation --features deliberate-bugs

test-simulation:
	cargo test $(SIMULATION) --quiet

test-seeds:
	@$(MAKE) simulate SEEDS=$(if $(PGRAFT_THOROUGH),1000,300) MINUTES= NODES=5 SUBJECT=
	@$(MAKE) simulate SEEDS=$(if $(PGRAFT_THOROUGH),15000,1500) MINUTES= SUBJECT=repairs
	@$(MAKE) simulate SEEDS=$(if $(PGRAFT_THOROUGH),1000,100) MINUTES= SUBJECT=recovery
	@$(MAKE) simulate SEEDS=$(if $(PGRAFT_THOROUGH),200000,20000) MINUTES= SUBJECT=upgrades

test-bugs:
	@$(MAKE) simulate-bugs SEEDS=600 BUGS='$(SMOKE_BUGS)'

# Runs the production code on a virtual clock, network and disk (docs/testing.md):
#   make simulate SEEDS=a..b       the seeds a to b; SEEDS=n: the first n
#   make simulate MINUTES=30       as many seeds as possible; NODES=5: with 5 nodes
#   make simulate SEED=17 TRACE=1  one seed with a trace of all events
#   make simulate SUBJECT=repairs  the repairs of ramd, and two sites
#   make simulate SUBJECT=recovery the loss of a majority, and `pgraftctl recover`
#   make simulate SUBJECT=upgrades major upgrades
# THREADS=1 uses one core.
export SEEDS MINUTES NODES SUBJECT SEED TRACE THREADS BUGS
simulate:
	@cargo run $(SIMULATION) --bin simulate

# Reports how many seeds find each deliberate bug (src/bugs.rs). BUGS='A B' selects bugs.
simulate-bugs:
	@cargo run $(SIMULATION) --bin bugs

# Checks that the fast tests notice small changes of the code (.cargo/mutants.toml). All changes take
# hours.
#   make mutants SHARD=0/8                      every eighth
#   make mutants MUTATE='src/storage/disk.rs'   one file
MUTATE = src/raft/** src/cluster/** src/primary/** src/server/** src/storage/** src/wire/**
mutants:
	@cargo mutants --version >/dev/null 2>&1 || cargo install --locked cargo-mutants
	@cargo mutants --output '$(TARGET)' $(if $(SHARD),--shard $(SHARD) --sharding round-robin) \
		$(foreach files,$(MUTATE),--file '$(files)')

# Runs tests with servers: $(call cluster_tests,OPTIONS OF NEXTEST,NAMES OF TESTS)
# Their files are in /dev/shm if that is large enough. IN_MEMORY= keeps them on disk.
IN_MEMORY = 1
HARNESS = --locked -p pgraft-cluster --lib --test servers
ifdef NEXTEST
cluster_tests = PGRAFT_IN_MEMORY=$(IN_MEMORY) .ci/weighted cargo nextest run $(HARNESS) \
	--config-file tests/cluster/nextest.toml $(1) -- $(2)
else
cluster_tests = PGRAFT_IN_MEMORY=$(IN_MEMORY) cargo test $(HARNESS) --no-fail-fast -- \
	--test-threads=3 $(2)
endif

# The names of the tests in a list: $(call listed,promises)
listed = $(shell awk '/^\t/ { sub("/", "::"); print $$1 "::" $$2 }' tests/cluster/$(1))

test-promises: export PGRAFT_WITHOUT_ROOT = 1
test-promises:
	@$(WITH_PGRAFT) $(call cluster_tests,,--exact $(call listed,promises))

# Tests SQL functions by PostgreSQL's pg_regress. UPDATE_EXPECT=1 accepts the new output.
export UPDATE_EXPECT
test-sql:
	@$(WITH_PGRAFT) $(call cluster_tests,,sql::)

# All tests with PostgreSQL servers. TESTS='test(/^fence::/)' selects a file. Needs root.
test-cluster:
	@.ci/need-test-tools
	@$(WITH_PGRAFT) $(call cluster_tests,-E '($(or $(TESTS),all())) - $(UPGRADES)' $(PARTITION),$(NAMES))

# Upgrades from the major version OLD to that of PG_CONFIG. TESTS selects some of these tests.
UPGRADES = test(/^upgrade::/)
OLD = 17
WITH_OLD_PGRAFT = export OLD_PG_CONFIG="$$(.ci/fetch-postgres $(OLD))"; \
	$(MAKE) install PG_CONFIG="$$OLD_PG_CONFIG"
test-upgrade:
	@.ci/need-test-tools
	@$(WITH_OLD_PGRAFT) $(QUICKLY) >&2; \
	$(WITH_PGRAFT) $(call cluster_tests,-E '$(UPGRADES) & ($(or $(TESTS),all()))')

test-losses:
	@$(MAKE) test-cluster NAMES='--exact $(call listed,losses)'

TIMES = test(/^times::/)
test-times:
	@$(MAKE) test-cluster TESTS='$(TIMES)'

# The tests of code that depends on the version of PostgreSQL, on the versions other than 18.
OF_VERSIONS = test(/^(sql|fence|promotion|rejoin)::/) | $\
	test(/after_a_crash_of_the_primary|synchronous_commits_wait|a_fast_shutdown_of|$\
	a_crash_at_the_end_of_a_segment_stops|a_standby_with_a_conflicting_query|$\
	each_kind_of_statement_sees|a_server_that_may_be_behind|a_waiting_session_does_not|$\
	with_max_loss_commits|a_session_with_a_cursor|$\
	neither_a_timeout_nor|paused_standbys_replay|standbys_follow_the_log|the_worker_ends_with|$\
	a_killed_primary_becomes|a_former_primary_replaces_its_slot|a_server_is_empty|$\
	only_a_damaged_slot/)
test-versions: test-on-17 test-on-19

test-on-%:
	@pg_config="$$(.ci/fetch-postgres $*)"; \
	$(MAKE) test-cluster PG_CONFIG="$$pg_config" TESTS='$(OF_VERSIONS)'

# One of the shares of the tests with servers that .ci/run does not always run.
SHARES = 10
test-share-%:
	@$(MAKE) test-cluster TESTS='not $(TIMES)' PARTITION='--partition hash:$*/$(SHARES)' \
		NAMES='--exact $(addprefix --skip ,$(call listed,promises) $(call listed,losses))'

# What rarely breaks takes turns in .ci/run. The hash of the commit selects one; so does TURN=on-19.
TURNS = $(addprefix share-,$(shell seq $(SHARES))) on-17 on-19 seeds bugs upgrade pgrx extensions rpm
TURN = $(word $(shell echo $$((0x$$(git rev-parse HEAD | cut -c -8) % $(words $(TURNS)) + 1))),$(TURNS))
test-turn:
	@echo "It is the turn of make test-$(TURN)."
	@$(MAKE) test-$(TURN)

# Installs the packages of a release on three Debian servers in containers by the commands of
# docs/operations/install.md, and upgrades them. Needs root. FROM selects the commit of the release.
FROM = 0fbad0d4
PACKAGES = $(TARGET)/test-packages
test-packages: packages-to-test
	@tests/packages/run '$(PACKAGES)/$(FROM)' '$(PACKAGES)/new'

test-upstream:
	@tests/upstream/run "$$('$(DEV_PG_CONFIG)' --bindir)"

# Runs five extensions from Debian beside pgraft, in the same containers.
test-extensions: packages-to-test
	@tests/packages/run '$(PACKAGES)/$(FROM)' '$(PACKAGES)/new' extensions

packages-to-test: export DPKG_DEB_COMPRESSOR_TYPE = none
packages-to-test:
	@pg_config="$$(.ci/fetch-postgres 17)"; \
	$(MAKE) deb PG_CONFIG="$$pg_config" $(QUICKLY) DEB_DIR='$(PACKAGES)/new'; \
	.ci/debian/build-released $(FROM) "$$pg_config" '$(TARGET)' '$(PACKAGES)/$(FROM)'

# Reads the repository with apt and dnf, and runs a cluster in the layout of PostgreSQL's RPMs, in
# containers. Needs root.
test-rpm: export DPKG_DEB_COMPRESSOR_TYPE = none
test-rpm:
	@$(MAKE) repository MAJORS='17 18' $(QUICKLY) SIGNING_KEY= \
		REPOSITORY='$(TARGET)/test-rpm/repository'
	@tests/packages/rpm '$(TARGET)/test-rpm/repository'

# Installs pgraft as people install extensions with pgrx.
test-pgrx:
	@tests/packages/pgrx "$$(.ci/fetch-postgres 18)"

# Migrates clusters from repmgr and Patroni, and upgrades one to the next major version of
# PostgreSQL, in containers. Needs root. PROCEDURES=upgrade selects one.
PROCEDURES = upgrade repmgr patroni
test-migration: export DPKG_DEB_COMPRESSOR_TYPE = none
test-migration:
	@packages='$(TARGET)/test-migration'; \
	for major in 17 18; do \
		$(MAKE) deb PG_CONFIG="$$(.ci/fetch-postgres $$major)" $(QUICKLY) \
			REVISION=1 DEB_DIR="$$packages"; \
	done; \
	tests/packages/migration "$$packages" $(PROCEDURES)

# Runs the playbooks of ansible/ against containers. Needs root. PROCEDURES=new_cluster selects one.
test-ansible: export DPKG_DEB_COMPRESSOR_TYPE = none
test-ansible: PROCEDURES = new_cluster existing_server
test-ansible:
	@for major in 17 18; do \
		$(MAKE) deb PG_CONFIG="$$(.ci/fetch-postgres $$major)" $(QUICKLY) \
			DEB_DIR='$(PACKAGES)/ansible'; \
	done; \
	tests/packages/ansible '$(PACKAGES)/ansible' $(PROCEDURES)

# Builds the container image of conf/docker, and tests a cluster of three containers. Needs root.
test-images: export DPKG_DEB_COMPRESSOR_TYPE = none
test-images:
	@pg_config="$$(.ci/fetch-postgres 17)"; packages='$(TARGET)/test-packages/new'; \
	$(MAKE) deb PG_CONFIG="$$pg_config" $(QUICKLY) REVISION=1 DEB_DIR="$$packages"; \
	tests/packages/images "$$packages"

# Runs pgbench and the pools of three drivers behind PgBouncer through a rolling restart and ten
# switchovers. Needs root to install what is missing.
test-pools: export PGRAFT_IN_MEMORY = $(IN_MEMORY)
test-pools:
	@[ -x /usr/bin/openssl ] || .ci/need-packages openssl
	@command -v javac >/dev/null || .ci/need-packages default-jdk-headless
	@command -v npm >/dev/null || .ci/need-packages npm
	@python3 -c 'import ensurepip' 2>/dev/null || .ci/need-packages python3-venv
	@pgbouncer="$$(.ci/fetch-pgbouncer)"; \
	$(WITH_PGRAFT) PGRAFT_PGBOUNCER="$$pgbouncer" tests/drivers/pools '$(TARGET)/drivers'

# Fuzzes every decoder for external input for FUZZ_SECONDS each; FUZZ_TARGETS selects decoders. The
# first failure ends the run. Once it is fixed, copy its input to fuzz/regressions/.
FUZZ_SECONDS = 60
FUZZ_TARGETS = $(basename $(notdir $(wildcard fuzz/fuzz_targets/*.rs)))

fuzz:
	@cargo fuzz --version >/dev/null 2>&1 || cargo install --locked cargo-fuzz
	@for target in $(FUZZ_TARGETS); do \
		echo "fuzzing $$target for $(FUZZ_SECONDS) s ..."; \
		found='$(TARGET)/fuzz/found/'$$target; mkdir -p "$$found"; seeds="fuzz/corpus/$$target"; \
		[ ! -d "fuzz/regressions/$$target" ] || seeds="$$seeds fuzz/regressions/$$target"; \
		cargo fuzz run --sanitizer none --target-dir '$(TARGET)/fuzz' "$$target" "$$found" $$seeds \
			-- -max_total_time=$(FUZZ_SECONDS) -timeout=10 -rss_limit_mb=1024 -verbosity=0 \
			-print_final_stats=1 2>&1 | sed '/Recommended dict/,/End of recommended/d'; \
	done

# Writes the fuzz corpus anew, after a format has changed.
corpus:
	PGRAFT_WRITE_CORPUS=1 cargo test --locked --no-default-features --test decoders corpus_is

# Builds the documentation as a site in target/site.
site:
	@.ci/build-site '$(TARGET)/site'

# Kills the primary of three servers while a client writes, and prints a timeline. Then it
# shows a switchover behind PgBouncer.
demo:
	@[ -x /usr/sbin/pgbouncer ] || .ci/need-packages pgbouncer
	@$(WITH_PGRAFT) cargo run --quiet --locked -p pgraft-cluster --bin demo

# Injects random faults into servers with clients: `make soak SHAPE=chaos` on one version of
# PostgreSQL. Needs root:
#   make chaos MINUTES=20 MODE=quorum  with that synchronous_mode; also MODE=auto and MODE=async
#   make chaos SEED=17 ROUNDS=3        repeats the faults of a seed
#   make chaos SHAPE=stalls            stops servers for a moment, which must not move the primary
export MODE ROUNDS SHAPE
chaos:
	@[ -x /usr/sbin/ip ] || [ -x /sbin/ip ] || .ci/need-packages iproute2
	@$(WITH_PGRAFT) SHAPE=$(or $(SHAPE),chaos) cargo run --quiet --locked -p pgraft-cluster --bin soak

# A random administrator at random clusters (docs/testing.md). Needs root:
#   make soak MINUTES=120              new seeds, until one finds a fault
#   make soak SEED=17 ONLY=3,12        repeats some parts of a seed
#   make soak BUILD=0fbad0d4 KEEP_GOING=1    counts the faults of an earlier commit
MAJORS = 17 18 19
soak:
	@.ci/need-test-tools
	@installs=; for major in $(if $(BUILD),,$(MAJORS)); do \
		pg_config="$$(.ci/fetch-postgres $$major)"; installs="$$installs $$pg_config"; \
		$(MAKE) install PG_CONFIG="$$pg_config" $(QUICKLY) >&2; \
	done; \
	release="$$(.ci/install-released $(or $(BUILD),$(FROM)) '$(TARGET)')"; \
	$(if $(BUILD),installs="$$release";,RELEASE_PG_CONFIG="$$release") \
	.ci/weighted cargo run --quiet --locked -p pgraft-cluster --bin soak -- $$installs

bench:
	@$(if $(filter application upgrade,$(or $(FIGURES),application)),.ci/need-test-tools)
	@pg_config='$(DEV_PG_CONFIG)'; test -n "$$pg_config"; \
	$(if $(filter upgrade,$(or $(FIGURES),upgrade)),$(WITH_OLD_PGRAFT) DESTDIR=;) \
	$(MAKE) install PG_CONFIG="$$pg_config" DESTDIR=; \
	$(if $(filter application load fresh,$(or $(FIGURES),load)), \
		RELEASE_PG_CONFIG="$$(.ci/install-released $(FROM) '$(TARGET)')") \
	PG_CONFIG="$$pg_config" cargo run --release --locked -p pgraft-cluster --bin bench -- $(FIGURES)

bench-patroni:
	@$(MAKE) bench FIGURES='patroni moves=5'

# Measures how long clients with different drivers cannot write after the primary has lost its
# network (docs/performance.md). Needs root.
bench-drivers:
	@[ -x /usr/sbin/ip ] || [ -x /sbin/ip ] || .ci/need-packages iproute2
	@[ -x /usr/sbin/haproxy ] || .ci/need-packages haproxy
	@$(WITH_PGRAFT) tests/drivers/run '$(TARGET)/drivers'

# The last check uses the profile of test clusters to share the PostgreSQL bindings with them.
SHELL_SCRIPTS = .ci/run conf/pgraft-generator \
	$(addprefix tests/packages/,run extensions.sh takeover.sh thorough.sh) $(wildcard tests/upstream/*)
SHELL_SCRIPTS += .ci/debian/build-deb .ci/rpm/build-rpm .ci/rpm/pgraft-generator \
	$(wildcard .ci/packages/*) tests/packages/rpm
SHELL_SCRIPTS += .ci/ansible-programs .ci/lint-ansible tests/packages/ansible
lint: lint-ansible
	cargo fmt --all --check
	@command -v shellcheck >/dev/null || .ci/need-packages shellcheck
	shellcheck --external-sources $(SHELL_SCRIPTS)
	cargo clippy --locked --workspace --all-targets -- -D warnings
	@.ci/need-build-tools
	PGRX_PG_CONFIG_PATH="$$(.ci/fetch-postgres 18)" cargo clippy --profile quick --locked \
		$(PGRX_FLAGS) --no-default-features --features pg18 -- -D warnings

lint-ansible:
	@.ci/lint-ansible

clean:
	cargo clean

help:
	@echo "make                  build pgraft; PG_CONFIG=/path/to/pg_config selects the PostgreSQL"
	@echo "make install          install pgraft; DESTDIR is supported"
	@echo "make uninstall        remove the installed files"
	@echo "make deb              build Debian packages in target/deb"
	@echo "make rpm              build RPMs in target/rpm"
	@echo "make repository       build all packages for apt and dnf; MAJORS=18 SIGNING_KEY=NAME"
	@echo "make cluster          start three servers on 127.0.0.1:5501-5503; SHAPE=witness PORT=6000"
	@echo "make cluster-status   show their state; fails if a server does not respond"
	@echo "make cluster-stop     stop them; make cluster starts them again"
	@echo "make cluster-clean    stop them and remove their files"
	@echo "make test             run test-fast and test-promises, in a few minutes and without root"
	@echo "make test-all         run all tests; needs root, and installs packages"
	@echo "make test-release     run all tests with long repetitions"
	@echo "make test-fast        run the tests without PostgreSQL servers"
	@echo "make test-promises    test the SQL functions and each promise of the README on real servers"
	@echo "make test-losses      test each kind of loss that pgraft prevents on real servers"
	@echo "make test-times       check the order of magnitude of the README's times, on a quiet machine"
	@echo "make test-turn        run the part of the other tests that the commit selects; TURN=on-19"
	@echo "make test-seeds       simulate 300 clusters and many repairs"
	@echo "make test-bugs        check that the simulator finds some deliberate bugs"
	@echo "make test-cluster     run all tests with PostgreSQL servers; TESTS='test(/^fence::/)'"
	@echo "make test-upgrade     upgrade clusters from PostgreSQL 17; OLD=18 PG_CONFIG=..."
	@echo "make test-versions    run some of them on PostgreSQL 17 and 19"
	@echo "make test-sql         run tests/sql by pg_regress; UPDATE_EXPECT=1 accepts new output"
	@echo "make test-packages    install the packages on three Debian servers in containers"
	@echo "make test-rpm         test the repository with apt and dnf, and a cluster from the RPMs"
	@echo "make test-upstream    reproduce the faults of PostgreSQL that pgraft works around"
	@echo "make test-extensions  run TimescaleDB, PostGIS, pgvector, pg_cron and pgaudit beside pgraft"
	@echo "make test-pgrx        install pgraft by cargo pgrx"
	@echo "make test-migration   migrate clusters from repmgr and Patroni, and upgrade one"
	@echo "make test-ansible     install and upgrade clusters in containers by the Ansible playbooks"
	@echo "make test-images      build the container image, and test a cluster of three containers"
	@echo "make test-pools       run connection pools behind PgBouncer through restarts and switchovers"
	@echo "make simulate         simulate clusters with faults; MINUTES=30 NODES=5 SUBJECT=repairs"
	@echo "make simulate-bugs    count the seeds that find each deliberate bug; SEEDS=n BUGS='A B'"
	@echo "make mutants          check that tests notice changes of the code; SHARD=0/8"
	@echo "make fuzz             fuzz the decoders; FUZZ_SECONDS=60 for each"
	@echo "make corpus           write the fuzz corpus anew after a format has changed"
	@echo "make site             build the documentation as a site with mdBook"
	@echo "make demo             kill a primary while a client writes, and show a timeline"
	@echo "make chaos            inject faults into servers; MINUTES=20 MODE=quorum"
	@echo "make soak             let a random administrator work on random clusters; MINUTES=120"
	@echo "make bench            measure the figures of docs/performance.md; FIGURES='kills moves=5'"
	@echo "make bench-patroni    measure the failovers of pgraft and Patroni in one run"
	@echo "make bench-drivers    measure how long clients of a silent primary cannot write"
	@echo "make lint             check the format, and run shellcheck and clippy with warnings denied"
	@echo "make lint-ansible     run only ansible-lint, ruff and mypy on ansible/"
	@echo "make clean            remove the build directory"
