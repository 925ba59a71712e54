# Packs the files that build-rpm has prepared, and takes its macros from that script.
#
# pgraft and pgraft_N are names of pgElephant's extension. dnf upgrades a package to one that has
# its name or obsoletes it, so these packages must do neither.

# The files stay as they are. The links to build IDs would be the same for ramd and the witness.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w7.zstdio

Name: pgraft-ha
Version: %{pgraft_version}
Release: %{revision}
Summary: Daemon and command-line client for PostgreSQL clusters with pgraft
License: MIT
# ramd loads libpq at run time. PostgreSQL's RPMs provide the first name, and Red Hat's the second.
Requires: (libpq5 >= 16 or libpq >= 16)

%description
The daemon ramd starts the PostgreSQL server, and makes it a standby after a
failover. The command pgraftctl shows and controls the cluster.

%package -n pgraft-ha_%{pg_major}
Summary: Automatic failover for PostgreSQL %{pg_major}
# .ci/debian/build-deb has the reasons for these versions.
Requires: postgresql%{pg_major}-server >= 17.5
Requires: pgraft-ha >= %{version}-%{release}
Conflicts: pgraft_%{pg_major}
AutoProv: no

%description -n pgraft-ha_%{pg_major}
This extension elects the primary of a cluster of PostgreSQL servers. If the
primary fails, another server replaces it. pgElephant's extension pgraft is a
different program.

%package -n pgraft-witness
Summary: Vote without a server for PostgreSQL clusters with pgraft
Requires: (libpq5 or libpq)
Requires(pre): /usr/sbin/useradd

%description -n pgraft-witness
With a witness on a third machine, two servers survive the loss of either one.

%install
mkdir -p '%{buildroot}'
cp -a '%{trees}'/*/usr '%{buildroot}'

%files -f %{trees}/daemon.list

%files -n pgraft-ha_%{pg_major} -f %{trees}/extension.list

%files -n pgraft-witness -f %{trees}/witness.list

# The PostgreSQL server continues to run in all these scripts. $1 is 0 for a removal.
%posttrans
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    systemctl try-restart ramd 'pgraft-pgbouncer@*' || true
fi

%preun
if [ "$1" = 0 ]; then
    # If ramd remained enabled, it would start beside PostgreSQL's unit after a reinstallation.
    systemctl disable --now ramd || true
    systemctl stop 'pgraft-pgbouncer@*' || true
    systemctl disable pgraft-pgbouncer@.service || true
fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi

%pre -n pgraft-witness
getent passwd pgraft-witness >/dev/null ||
    useradd --system --user-group --home-dir /nonexistent --shell /sbin/nologin pgraft-witness

%posttrans -n pgraft-witness
mkdir -p /etc/pgraft-witness
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    systemctl try-restart 'pgraft-witness@*' || true
fi

%preun -n pgraft-witness
if [ "$1" = 0 ]; then
    systemctl stop 'pgraft-witness@*' || true
    systemctl disable pgraft-witness@.service || true
fi

%postun -n pgraft-witness
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
fi
