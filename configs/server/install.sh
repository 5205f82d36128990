#!/bin/sh
# Makes this machine the server of the fleet @FLEET@: installs Mosquitto, nginx, a registry and VictoriaMetrics, and runs them
# with the files in this directory. The directory must stay where it is. Run the script again after you have moved it, edited a file,
# or run `trivet fleet upgrade`.
set -eu

directory=$(dirname "$(realpath "$0")")
node=/usr/lib/trivet-node/node
services="trivet-broker.service trivet-registry.service trivet-metrics.service trivet-backups.service trivet-web.service"

fail() {
    echo "$1" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || fail "Run this script as root: sudo $0"
[ -d /run/systemd/system ] && command -v apt-get >/dev/null ||
    fail "This script needs Debian or Ubuntu with systemd. On other systems, see the first lines of mosquitto.conf, nginx.conf, registry.yml and metrics-labels.yml."
case $directory in
*[!A-Za-z0-9/._-]*) fail "Move $directory to a path that has only letters, digits, dots, dashes and underscores." ;;
esac

installed=/etc/systemd/system/trivet-broker.service
[ ! -e $installed ] || grep -qxF "$(grep ^Description= "$directory/systemd/trivet-broker.service")" $installed ||
    fail "This machine is the server of another fleet. To replace that one, delete $installed first."

[ -x $node ] && [ "$($node -p 'parseInt(process.versions.node)')" -ge 26 ] ||
    fail "The server needs Node 26 from Trivet's release. Run: sudo apt install ./trivet-node_*_$(dpkg --print-architecture).deb"

# Pruning needs the keys of the backups, which must not be copied to a separate server.
fleet=$(dirname "$directory")
programs="mosquitto nginx docker-registry victoria-metrics"
has_keys() { [ -e "$fleet/fleet.json" ] && [ -e "$fleet/secrets/operator.password" ]; }
if has_keys; then programs="$programs restic"; fi

missing=
for program in $programs; do
    [ -x "/usr/sbin/$program" ] || [ -x "/usr/bin/$program" ] || missing="$missing $program"
done
# shellcheck disable=SC2086
if [ -n "$missing" ]; then
    echo "Installing$missing..."
    # The packages would start servers of their own, with default settings.
    for program in $missing; do systemctl --quiet mask --runtime "$program"; done
    status=0
    { apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends $missing >/dev/null; } || status=$?
    for program in $missing; do
        systemctl --quiet unmask --runtime "$program"
        systemctl --quiet disable "$program" || true
    done
    [ $status = 0 ] || fail "Cannot install$missing. Fix the cause above, and run this script again."
fi

for unit in "$directory"/systemd/*; do
    sed "s|@DIRECTORY@|$directory|g" "$unit" >"/etc/systemd/system/${unit##*/}"
done
# The web server of commit 53a7e0c1 has the port of trivet-web.service.
if [ -e /etc/systemd/system/trivet-updates.service ]; then
    systemctl --quiet disable --now trivet-updates.service
    rm /etc/systemd/system/trivet-updates.service
fi
# `trivet fleet collect --install` writes the collector's unit. An earlier release has named another Node in it.
collector=/etc/systemd/system/trivet-collector.service
if [ -e $collector ]; then
    sed --in-place "s|^ExecStart=\"[^\"]*/node\(js\)\?\"|ExecStart=\"$node\"|" $collector
fi
systemctl daemon-reload
for service in $services; do
    systemctl --quiet enable "$service"
    systemctl --quiet restart "$service" || true
done
# A collector that someone has stopped stays so.
if [ -e $collector ]; then systemctl try-restart trivet-collector.service; fi

# No server tells systemd when it listens. If nginx cannot, it gives up after 2.5 seconds.
sleep 4
for service in $services; do
    systemctl --quiet is-active "$service" && [ "$(systemctl show --property=NRestarts --value "$service")" = 0 ] && continue
    journalctl --no-pager --lines=10 --unit="$service" >&2
    fail "$service does not start. Fix the cause above, and run this script again."
done
echo "The broker and the registry are running. The sites must be able to reach @HOST@ on the TCP ports @BROKER_PORT@ and @WEB_PORT@."
if has_keys && command -v trivet >/dev/null; then
    cd "$fleet"
    trivet backup prune --install
else
    echo "Nothing prunes the backups yet. In the fleet's directory, run: sudo trivet backup prune --install"
fi
