# Verifies the tarball, and runs the commands in its INSTALL file: the installation, then an upgrade under traffic.
. "$(dirname "$0")/machines.sh"

package tar 1
name=flotilla-1-linux-$(uname -m)
(cd "$dir" && sha256sum --check "$name.tar.gz.sha256" && tar --extract --file "$name.tar.gz")
grep 'needs glibc 2\.[0-9]* or newer' "$dir/$name/INSTALL"
[ "$(wc -l <"$dir/$name/SHA256SUMS")" = "$(find "$dir/$name" -type f ! -name SHA256SUMS | wc -l)" ]

# Runs the indented lines in a range of INSTALL.
follow() {
  on 1 sh -exc "cd /test/$name; $(sed -n "$1s/^    //p" "$dir/$name/INSTALL")"
}

boot 1
follow '/^To install/,/^To upgrade/'
on 1 systemctl is-enabled flotilla
on 1 flotilla cluster init --name tarball
apply_app 1

main=$(main_pid 1)
node=$(node_pid 1)
start_client 1
follow '/^To upgrade/,$'
stop_clients
runs_installed_binary 1
[ "$(main_pid 1)" = "$main" ]
[ "$(node_pid 1)" != "$node" ]
