#!/bin/sh
# Print the folder for the temporary files of the tests. Unless TMPDIR is set, it is /dev/shm if
# that allows programs and has 4 GB free. On a disk, many tests spend most of their time in fsync.
if [ -z "${TMPDIR:-}" ] && grep -s ' /dev/shm ' /proc/mounts | grep -qv noexec; then
  free_kb=$(df -Pk /dev/shm | awk 'NR == 2 {print $4}')
  if [ "$free_kb" -gt 4000000 ]; then
    TMPDIR=/dev/shm
  fi
fi
echo "${TMPDIR:-/tmp}"
