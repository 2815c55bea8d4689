#!/bin/sh
# preload.sh VENV COMMAND...: runs Python with the package that `make sanitize` has built.
venv=$1
shift
LD_PRELOAD="$(g++ -print-file-name=libasan.so) $(g++ -print-file-name=libubsan.so)" \
  ASAN_OPTIONS=detect_leaks=0 PYTHONPATH=$venv/sanitized/lib exec "$@"
