# shellcheck shell=bash
# Batch scripts of `paropt submit --setup` source this file by its path, before their setup lines.
# conda, module and the like are functions of an interactive shell, which a job does not inherit.
shopt -s expand_aliases extglob
definitions=$(mktemp)  # a pipe would wait for whatever ~/.bashrc starts in the background
timeout -s KILL 60 setsid bash -ic '{ declare -f; alias; } >&3' 3>"$definitions" &>/dev/null </dev/null
eval "$(cat "$definitions"; rm "$definitions")"
if [ -n "$CONDA_EXE" ] && ! declare -F conda >/dev/null; then
  eval "$(CONDA_AUTO_ACTIVATE_BASE=false "$CONDA_EXE" shell.bash hook)"
fi
if [ -n "$MAMBA_EXE" ] && ! declare -F "${MAMBA_EXE##*/}" >/dev/null; then
  eval "$("$MAMBA_EXE" shell hook --shell bash)"
fi
if [ -n "$MODULESHOME" ] && ! declare -F module >/dev/null; then
  # shellcheck source=/dev/null
  . "$MODULESHOME/init/bash"
fi
# A line that fails ends the job; a command inside its functions and sourced files does not.
trap '[ -n "${BASH_SOURCE[1]}" ] || { echo "--setup has failed: $BASH_COMMAND" >&2; exit 1; }' ERR
