#!/bin/sh
# Builds, runs, packs and removes programs in the present folder, until the file `end` is there.
set -eu
n=0
until [ -e end ]; do
  n=$((n + 1))
  mkdir -p tree/inner
  echo "int main(void) { return $n % 100; }" >tree/inner/main.c
  (cd tree/inner && TMPDIR=. cc main.c -o built && cp built copied)
  status=0
  tree/inner/copied || status=$?
  [ "$status" = $((n % 100)) ]
  tar -cf packed tree
  xz -0 packed
  rm -r tree
  tar -xf packed.xz
  cmp tree/inner/built tree/inner/copied
  rm -r tree packed.xz
done
echo "done"
