#!/bin/bash
# Gives the lab's node on which it runs one stand-in GPU for each MODEL. See nvml.c for their files.
#   install.sh MODEL...
# A model such as "NVIDIA A100/3g.20gb/1g.5gb" is split into MIG instances.
set -eu
top=/run/stand-in-gpus

# describe FOLDER UUID NAME
describe() {
  mkdir -p "$1"
  # A real driver needs no files. Those in the daemon's folder do not tie a job to its node.
  mkdir -m 777 "/run/migd/$2"
  ln -s "/run/migd/$2" "$1/processes"
  echo "$2" >"$1/uuid"
  echo "$3" >"$1/name"
  echo $((80 << 30)) >"$1/memory"
}

# A file system of its own allows device files.
mkdir "$top"
mount -t tmpfs -o mode=755 tmpfs "$top"
echo 580.65.06 >"$top/driver"
number=0
for model in "$@"; do
  IFS=/ read -ra parts <<<"$model"
  uuid=$(printf '%08x-0000-0000-0000-%012x' "${HOSTNAME#node}" "$number")
  describe "$top/$number" "GPU-$uuid" "${parts[0]}"
  mknod -m 666 "$top/$number/device" c 195 "$number"
  for ((at = 1; at < ${#parts[@]}; at++)); do
    describe "$top/$number/mig/$((at - 1))" "MIG-${uuid/-0000/-000$at}" "${parts[0]} MIG ${parts[at]}"
  done
  number=$((number + 1))
done

# The stand-in for CUDA opens and maps device files. The node gets a read-only copy of /dev with plain files of their names.
mkdir "$top/dev"
mount -t tmpfs -o mode=755 tmpfs "$top/dev"
cp -ax /dev/. "$top/dev"
for name in ctl -uvm $(seq 0 $((number - 1))); do
  truncate -s 4096 "$top/dev/nvidia$name"
done
mount --rbind /dev/pts "$top/dev/pts"
mount --rbind /dev/shm "$top/dev/shm"
mount -o remount,ro "$top/dev"
mount --move "$top/dev" /dev

# The libraries in /srv/lib become installed software. With a cache of the node's own, every process finds them, whatever its environment is.
mount --bind /srv/lib /usr/local/games
unshare --mount sh -c 'mount -t tmpfs tmpfs /var/cache && /sbin/ldconfig -X -C /srv/ld.so.cache /usr/local/games'
mount --bind /srv/ld.so.cache /etc/ld.so.cache
