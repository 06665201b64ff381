#!/bin/sh
# Boot systemd on a root of its own, which has only /usr and the code of this machine.
# Run it in new namespaces: boot_systemd.sh ROOT PACKAGE SITE_PACKAGES
set -eu
mount --bind "$1" "$1"
cd "$1"
mkdir -p usr proc sys dev run tmp var/tmp old srv/shop/meshcache srv/packages
chmod 1777 tmp var/tmp
for name in bin sbin lib lib64; do ln -s "usr/$name" "$name"; done
mount --bind -o ro /usr usr
mount --bind -o ro "$2" srv/shop/meshcache
mount --bind -o ro "$3" srv/packages
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
ln -s pts/ptmx dev/ptmx
pivot_root . old
umount --lazy /old
mount --make-rshared /
exec setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio \
    env -i container=test SYSTEMD_UNIT_PATH=/etc/systemd/system \
    /lib/systemd/systemd --unit=basic.target --log-target=null
