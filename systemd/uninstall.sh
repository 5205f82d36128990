#!/bin/sh
# Takes away what the tarball and install.sh have brought. Data, key and settings stay.
set -e

systemctl disable --now trivet.service trivet-fence.path trivet-firmware.socket trivet-firmware.path trivet-update.socket
rm -f /etc/systemd/system/trivet.service /etc/systemd/system/trivet.slice /etc/systemd/system/trivet-fence.* /etc/systemd/system/trivet-firmware.* \
    /etc/systemd/system/trivet-update.socket /usr/local/bin/trivet
systemctl daemon-reload
rm -r /opt/trivet
