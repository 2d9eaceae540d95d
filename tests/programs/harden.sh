# Gives a node of a lab the settings that guides to hardening ask for. Each holds only in the node's namespaces.
set -e
test -d /run/mos/state
mount -o remount,hidepid=invisible /proc
for folder in /tmp /dev/shm /run /run/mos/state; do mount -o remount,bind,noexec,nosuid,nodev $folder; done
sysctl -qe vm.memfd_noexec=2 net.ipv6.conf.all.disable_ipv6=1 net.ipv4.tcp_timestamps=0 net.ipv4.tcp_sack=0 net.ipv4.conf.all.rp_filter=1
