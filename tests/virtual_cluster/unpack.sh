#!/usr/bin/env bash
# unpack.sh WORK: unpacks Debian's packages, and installs nothing.
# WORK/tools gets QEMU, for this machine. WORK/root gets a kernel and a small system, for the guests.
set -euo pipefail
work=$(realpath -m "$1")
mkdir -p "$work/lists/partial"
apt=(apt-get -qq -o Debug::NoLocking=1 -o Dir::State::lists="$work/lists" -o APT::Sandbox::User=root)
"${apt[@]}" -o Dir::Cache="$work/lists" update

# unpack FOLDER STATUS PACKAGE...: with all dependencies that dpkg's file STATUS does not list.
unpack() {
  local to=$work/$1 debs=$work/debs/$1 name deb
  mkdir -p "$debs/archives/partial" "$to"/usr/{bin,sbin,lib,lib64}
  for name in bin sbin lib lib64; do
    ln -sfn usr/$name "$to/$name"
  done
  "${apt[@]}" -o Dir::Cache="$debs" -o Dir::State::status="$2" \
    install --download-only --no-install-recommends --reinstall "${@:3}"
  for deb in "$debs"/archives/*.deb; do
    dpkg --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$to"
  done
  rm -r "$debs"
}

unpack tools /var/lib/dpkg/status qemu-system-{x86,common,data} seabios e2fsprogs openssh-client
unpack root /dev/null linux-image-amd64 busybox-static bash dash coreutils grep sed mawk findutils \
  procps util-linux mount hostname libc-bin netbase kmod iproute2 openssh-server nfs-kernel-server \
  ibverbs-providers librdmacm1 slurmd slurmctld slurm-client \
  libgomp1 libstdc++6 libatomic1 libexpat1 libffi8 libsqlite3-0 libssl3 zlib1g libbz2-1.0 liblzma5
