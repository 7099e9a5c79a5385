# `deploy/package rpm` prepares the files, and defines package_files, package_version and glibc. Keep the scriptlets in
# step with those in deploy/debian. They use no systemd macros, so that any distribution can build the package.

# The files are already stripped and compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: flotilla
Version: %{package_version}
Release: 1
Summary: Clustered L4/L7 reverse proxy
License: Apache-2.0
# The examples in the manual must not add requirements.
AutoReqProv: no
%if %{defined glibc}
Requires: glibc >= %{glibc}
Requires: libgcc_s.so.1()(64bit)
%endif
Requires(pre): /usr/sbin/useradd

%description
Every node proxies traffic, and the nodes use Raft to decide which app listens
where. A configuration change closes no socket and fails no request.

%install
mkdir -p "%{buildroot}"
cp -al "%{package_files}/." "%{buildroot}"

%pre
getent passwd flotilla >/dev/null ||
  useradd --system --user-group --home-dir /var/lib/flotilla --shell /usr/sbin/nologin flotilla

%post
if [ "$1" = 1 ]; then
  systemctl --quiet enable flotilla.service || true
fi
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  if systemctl --quiet is-active flotilla.service; then
    # Hot restart into the new binary. If that fails, the old process keeps running.
    systemctl reload flotilla.service ||
      echo "flotilla: upgrade failed, the previous version is still running; see journalctl -u flotilla" >&2
  elif [ "$1" = 1 ]; then
    systemctl start flotilla.service || true
  fi
fi

%preun
if [ "$1" = 0 ]; then
  [ ! -d /run/systemd/system ] || systemctl stop flotilla.service
  systemctl --quiet disable flotilla.service || true
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%files
%dir /etc/flotilla
%attr(0640,root,flotilla) %config(noreplace) /etc/flotilla/node.toml
/usr/bin/flotilla
/usr/lib/systemd/system/flotilla.service
/usr/share/bash-completion/completions/flotilla
/usr/share/fish/vendor_completions.d/flotilla.fish
/usr/share/zsh/site-functions/_flotilla
%doc /usr/share/doc/flotilla
%doc /usr/share/man/man1/*
