#!/bin/sh
# Runs HPC Challenge with two ranks until the file `end` is there. Each run must pass its own checks. $1: the order of its matrix.
set -e
sed -e "/ Ns$/s/^[0-9]*/${1:-400}/" -e '/ Ps$/s/^[0-9]*/1/' -e '/ Qs$/s/^[0-9]*/2/' /usr/share/doc/hpcc/examples/_hpccinf.txt >hpccinf.txt
while :; do
  rm -f hpccoutf.txt
  mpiexec.openmpi -n 2 hpcc
  grep -qx 'Success=1' hpccoutf.txt
  if grep -E 'FAILED|Errors=[1-9]' hpccoutf.txt; then exit 1; fi
  [ ! -e end ] || break
done
echo right
