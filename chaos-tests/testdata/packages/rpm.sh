# Installs the rpm, upgrades and downgrades it under traffic, and removes it.
. "$(dirname "$0")/machines.sh"

package rpm 1
package rpm 2
arch=$(rpm --eval '%{_arch}')
boot 1

glibc=$(rpm --query --requires --package "$dir/flotilla-1-1.$arch.rpm" | sed -n 's/^glibc >= //p')
[ "$glibc" = "$(objdump -T "$program" | grep -o 'GLIBC_[0-9.]*[0-9]' | sort -V | tail -n1 | cut -d_ -f2)" ]
provide_glibc 1 2.1
refute on 1 rpm --install "/test/flotilla-1-1.$arch.rpm"
provide_glibc 1 "$glibc"

on 1 rpm --install "/test/flotilla-1-1.$arch.rpm"
on 1 systemctl is-active flotilla
on 1 systemctl is-enabled flotilla
on 1 rpm --verify flotilla
on 1 ls /usr/share/man/man1/flotilla-app-apply.1.gz /usr/share/doc/flotilla/docs/node.md
on 1 flotilla cluster init --name rpm
apply_app 1

on 1 sh -c 'echo "# edited" >>/etc/flotilla/node.toml'
main=$(main_pid 1)
start_client 1
on 1 rpm --upgrade "/test/flotilla-2-1.$arch.rpm"
runs_installed_binary 1
on 1 rpm --upgrade --oldpackage "/test/flotilla-1-1.$arch.rpm"
runs_installed_binary 1
stop_clients
[ "$(main_pid 1)" = "$main" ]
on 1 grep edited /etc/flotilla/node.toml
on 1 systemctl is-enabled flotilla

on 1 rpm --erase flotilla
refute get 1
refute on 1 systemctl cat flotilla
refute on 1 test -L /etc/systemd/system/multi-user.target.wants/flotilla.service
on 1 ls /var/lib/flotilla /etc/flotilla/node.toml.rpmsave
