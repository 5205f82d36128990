#!/bin/sh
# Installed as /usr/lib/trivet/node. Runs the Node of the package trivet-node if that is installed, and otherwise the system's.
[ ! -x /usr/lib/trivet-node/node ] || exec /usr/lib/trivet-node/node "$@"
exec /usr/bin/node "$@"
