#!/bin/sh
# Create a certificate for one role, valid for a year. See docs/how-to/install-without-kubernetes.md.
set -eu
umask 077
case "$#:${1:-}" in
1:mds) file=mds names=DNS:curve-server,URI:curve:administrator uses=serverAuth,clientAuth ;;
1:server) file=server names=DNS:curve-server uses=serverAuth,clientAuth ;;
1:administrator) file=administrator names=URI:curve:administrator uses=clientAuth ;;
2:node) file=node-$2 names=URI:curve:node:$2 uses=clientAuth ;;
*) echo "usage: $0 mds | server | administrator | node NAME" >&2; exit 2 ;;
esac
new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc "$@"; }
[ -e ca.crt ] || [ -e ca.key ] ||
  new -keyout ca.key -out ca.crt -days 3650 -subj "/CN=curve CA" -addext keyUsage=critical,keyCertSign
new -keyout "$file.key" -out "$file.crt" -days 365 -subj "/CN=curve $1" -CA ca.crt -CAkey ca.key \
  -addext basicConstraints=CA:FALSE -addext "subjectAltName=$names" -addext "extendedKeyUsage=$uses"
