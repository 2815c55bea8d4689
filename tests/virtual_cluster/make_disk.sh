#!/usr/bin/env bash
# make_disk.sh WORK: configures WORK/root, and makes the files kernel, initrd and disk of it.
set -euo pipefail
guest=$(dirname "$(realpath "$0")")/guest
work=$(realpath "$1")
root=$work/root
tool() { LD_LIBRARY_PATH=$work/tools/usr/lib/x86_64-linux-gnu "$work/tools/$1" "${@:2}"; }
kmod() { (exec -a "$1" "$root/bin/kmod" "${@:2}"); }

cd "$root"
mkdir -p dev proc sys run tmp nfs{3,4} export/{nfs3,nfs4/home} var/{log,tmp,spool/slurm{,ctl}d}
chmod 1777 tmp var/tmp
chown -R 1000:1000 export/*
install "$guest/init" init
cp "$guest/slurm.conf" etc/slurm/
echo CgroupPlugin=cgroup/v1 >etc/slurm/cgroup.conf

# What the packages' own scripts would have done.
ln -sf mawk bin/awk
ln -sfn /run var/run
for file in sbin/slurm*-wlm; do
  ln -sf "/$file" "${file%-wlm}"
done
printf '%s\n' 'root:*:0:0::/:/bin/bash' 'user:*:1000:1000::/nfs4/home:/bin/bash' \
  {sshd,_rpc,statd,nobody}':*:65534:65534::/:/bin/false' >etc/passwd
printf '%s\n' root:x:0: user:x:1000: nogroup:x:65534: >etc/group
printf '%s\n' '127.0.0.1 localhost' '10.0.0.10 n0' '10.0.0.11 n1' >etc/hosts
printf '%s: files\n' passwd group hosts services protocols rpc >etc/nsswitch.conf
echo '/export 10.0.0.0/24(rw,sync,no_subtree_check,fsid=0)' >etc/exports
echo /opt/python/lib >etc/ld.so.conf.d/python.conf
PATH=$PATH:/sbin ldconfig -r .

# One key serves both hosts and the user, for mpiexec.
[ -e etc/ssh/key ] || tool bin/ssh-keygen -q -t ed25519 -N '' -C guests -f etc/ssh/key
install -m 600 -o 1000 etc/ssh/key etc/ssh/user_key
printf '%s\n' 'HostKey /etc/ssh/key' 'AuthorizedKeysFile /etc/ssh/key.pub' >etc/ssh/sshd_config
printf '%s\n' 'IdentityFile /etc/ssh/user_key' 'KexAlgorithms curve25519-sha256' >etc/ssh/ssh_config
echo "n0,n1 $(<etc/ssh/key.pub)" >etc/ssh/ssh_known_hosts

# The initial RAM disk only loads the drivers of the disk.
mkdir -p "$work"/early/{dev,new}
cd "$work/early"
cp "$root/bin/busybox" .
version=$(basename "$root"/lib/modules/*)
[ -e "$root/lib/modules/$version/modules.dep" ] || kmod depmod -b "$root" "$version"
{
  echo '#!/busybox sh'
  kmod modprobe -d "$root" -S "$version" -aD crc32c_generic virtio_pci virtio_blk ext4 |
    awk '/^insmod/ && !seen[$2]++ { print $2 }' |
    while read -r module; do
      cp "$module" .
      echo "/busybox insmod ${module##*/}"
    done
  echo '/busybox mount -t devtmpfs dev /dev'
  echo '/busybox mount -t ext4 /dev/vda /new'
  echo 'exec /busybox switch_root /new /init'
} >init
chmod +x init
find . | ./busybox cpio -o -H newc >../initrd

cd "$work"
cp "$root/boot/vmlinuz-$version" kernel
rm -f disk
tool sbin/mke2fs -q -t ext4 -d "$root" disk 8G
