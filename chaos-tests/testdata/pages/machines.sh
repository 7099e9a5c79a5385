# The machines that the pages name. The reader sits at n1; what is written to its system folders ends with the test.
mount -t tmpfs none /run
for folder in /etc /opt /srv /usr/local/share /var/backups /var/lib /var/log; do
  mkdir -p "/run/changes$folder/upper" "/run/changes$folder/work"
  mount -t overlay none -o "lowerdir=$folder,upperdir=/run/changes$folder/upper,workdir=/run/changes$folder/work" "$folder"
done
rm -rf /etc/flotilla /var/lib/flotilla
mkdir /etc/flotilla
echo '127.0.0.1 localhost hello.internal shop.internal' >/etc/hosts
echo 'nameserver 127.0.0.1' >/run/resolv.conf
ln -sf /run/resolv.conf /etc/resolv.conf

ip link set lo up
ip link add switch up address 02:00:00:00:00:01 type bridge
for host in 11 1 5 9; do ip address add "10.0.0.$host/24" dev switch; done
for number in 2 3 4; do
  ip netns add "n$number"
  ip link add "to$number" up master switch type veth peer name eth0 netns "n$number"
  ip -n "n$number" link set lo up
  ip -n "n$number" link set eth0 up
  for host in "1$number" "$number"; do ip -n "n$number" address add "10.0.0.$host/24" dev eth0; done
  ip -n "n$number" route add 10.0.0.0/29 dev eth0 src "10.0.0.$number"
done
# A port closes once the kernel has given up its handshakes, which takes a minute by default.
for machine in "" "ip netns exec n2" "ip netns exec n3"; do $machine sh -c 'echo 1 >/proc/sys/net/ipv4/tcp_synack_retries'; done
