#!/usr/bin/env bash
# Makes this machine a node: installs the package, and makes or joins the cluster. Run again, it upgrades the package.
#
#   MIGD_PACKAGES  the folder with the package that tools/debian/build has made (required)
#   MIGD_ADDRESS   the IP address under which the other nodes reach this one (required)
#   MIGD_JOIN      a file with the output of `mosctl cluster token` on a member; without it, this is the first node
set -euo pipefail
: "${MIGD_PACKAGES:?the folder with the package}" "${MIGD_ADDRESS:?the IP address of this node}"

DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --reinstall --allow-downgrades --no-install-recommends \
  -o Dpkg::Options::=--force-confold "$MIGD_PACKAGES"/migd_*.deb
# The first interface of a virtual machine leads to its host, not to the other nodes.
sed -i "s/^#\?advertise = .*/advertise = \"$MIGD_ADDRESS\"/" /etc/migd/migd.toml

if [[ -f /etc/migd/cluster.key ]]; then
  systemctl restart migd
elif [[ -n ${MIGD_JOIN:-} ]]; then
  read -r _ _ _ member _ token < <(grep 'mosctl cluster join' "$MIGD_JOIN")
  mosctl cluster join "$member" --token - <<<"$token"
else
  mosctl cluster init
fi
mosctl status
