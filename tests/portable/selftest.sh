#!/usr/bin/env bash
# Builds the package for aarch64, and runs `paropt selftest` on two ranks under QEMU:
#   tests/portable/selftest.sh FOLDER QEMU PYTHON REQUIREMENTS
# PYTHON is this machine's, with pip. Everything is unpacked into FOLDER, so root is not needed.
set -euo pipefail

folder=$(realpath -m "$1") qemu=$2 host_python=$3 requirements=$4
root=$folder/root wheels=$folder/wheels
python=("$qemu" -L "$root" "$root/usr/bin/python3")
pip=("$host_python" -m pip --quiet)

# apt with a state of its own, in which nothing is installed, downloads all that Python needs.
# It asks this machine's mirror for Debian 13, since the Python of Debian 12 is too old.
unpack_python() {
  local state=$folder/apt mirror
  local apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64
    -o Dir::State="$state" -o Dir::State::status=/dev/null -o Dir::Cache="$state"
    -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=-
    -o Debug::NoLocking=1 -o APT::Sandbox::User="$(id -un)")
  mkdir -p "$state"/{lists,archives}/partial
  # shellcheck disable=SC2016  # apt fills in the field
  mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | sed -n '\,/debian/$,p')
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${mirror%%$'\n'*} trixie main" \
    >"$state/sources.list"
  if ! "${apt[@]}" update || ! "${apt[@]}" install --download-only --no-install-recommends \
    python3 libpython3-dev libstdc++6 libgomp1 libatomic1; then
    echo "apt-get found no Python for arm64; run this on Debian"
    exit 1
  fi
  rm -rf "$root.new"
  for package in "$state"/archives/*.deb; do dpkg-deb --extract "$package" "$root.new"; done
  [ -e "$root.new/lib" ] || ln -s usr/lib "$root.new/lib"
  mv "$root.new" "$root"
}

# Only MPICH's library is emulated. The launcher is this machine's, of the same wheel.
install_wheels() {
  local version
  version=$("${python[@]}" -c 'import sysconfig; print(sysconfig.get_python_version())')
  local for_arm=(--only-binary=:all: --python-version "$version"
    --platform=manylinux{2014,_2_28}_aarch64)
  rm -rf "$wheels" "$folder"/{launcher,mpich}
  "${pip[@]}" install "${for_arm[@]}" --target "$wheels" -r "$requirements"
  # `pip install --target` would leave out the folder lib.
  "${pip[@]}" download "${for_arm[@]}" --dest "$folder/mpich" mpich
  "$host_python" -m zipfile --extract "$folder"/mpich/*.whl "$folder/mpich"
  cp -r "$folder"/mpich/*.data/data/. "$wheels"
  chmod +x "$wheels/bin/mpicxx"
  "${pip[@]}" install --ignore-installed --prefix "$folder/launcher" mpich
  cp "$requirements" "$wheels/requirements.txt"
}

[ -d "$root" ] || unpack_python
cmp -s "$requirements" "$wheels/requirements.txt" || install_wheels

# The emulated Python runs setup.py, so the flags are those of a build on Arm.
PYTHONPATH=$wheels CXX=aarch64-linux-gnu-g++ PAROPT_BUILD_CUDA=0 PAROPT_BUILD_MPI=1 \
  PAROPT_BUILD_MPICXX=$wheels/bin/mpicxx PAROPT_BUILD_BINDING_FLAGS=-O0 \
  PAROPT_BUILD_FLAGS="-idirafter '$root/usr/include'" \
  "${python[@]}" -W ignore setup.py -q build --build-base "$folder/build" --build-lib "$folder/lib" \
  install_egg_info --install-dir "$folder/lib"

# Without `native`, a module that does not load would leave the NumPy versions to pass the test.
# QEMU lacks the system calls by which MPICH copies between processes.
PYTHONPATH=$folder/lib:$wheels QEMU_SET_ENV=LD_LIBRARY_PATH=$wheels/lib PAROPT_BACKEND=native \
  MPIR_CVAR_CH4_CMA_ENABLE=0 UCX_TLS=posix,self \
  timeout 1800 "$folder/launcher/bin/mpiexec" -n 2 "${python[@]}" -P -m paropt_hpc selftest
