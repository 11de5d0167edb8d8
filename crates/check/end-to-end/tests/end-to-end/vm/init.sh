#!/bin/busybox sh
# The first process of the virtual machine. The kernel's command line sets `address`, `mtu` and
# `file_system`. If a step fails, the kernel panics and QEMU exits.
# shellcheck shell=dash disable=SC2154 # The kernel sets the variables.
set -eu
/bin/busybox --install -s /bin

mkdir -p /proc /sys /dev /disk
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
mount -t cgroup2 cgroup2 /sys/fs/cgroup

modprobe -a virtio_pci virtio_net virtio_blk crc32c_intel "$file_system"
mount -t "$file_system" /dev/vda /disk

ip link set lo up
ip address add "$address/24" dev eth0
ip link set eth0 mtu "$mtu" up

# The kernel boots on one processor. With many, it is slower and has crashed under QEMU 7.2.
for file in /sys/devices/system/cpu/cpu*/online; do
  [ ! -e "$file" ] || echo 1 >"$file"
done

# Each connection gets a shell. The network is a bridge that only the test's machine can reach.
ulimit -n 65536
nc -ll -p 23 -e /bin/sh &
until netstat -ltn | grep -q ':23 '; do sleep 0.1; done
echo "the machine is ready"
wait
