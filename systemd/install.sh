#!/bin/sh
# Unpacked into / by `tar -xJf trivet-*.tar.xz -C /`, the agent becomes a service of this box. For a newer version, remove
# /opt/trivet and do the same again: data, key and settings are elsewhere.
set -e

install -d /etc/trivet/artifact-keys /usr/local/bin
[ -e /etc/trivet/trivet.yaml ] || cp /opt/trivet/configs/trivet.yaml /etc/trivet/
ln -sf /opt/trivet/program/trivet.mjs /usr/local/bin/trivet
for group in trivet-apps trivet-update; do groupadd --system --force $group; done
cp /opt/trivet/systemd/* /etc/systemd/system/
systemctl daemon-reload
systemctl enable trivet.service trivet-fence.path trivet-firmware.socket trivet-firmware.path trivet-update.socket
systemctl restart trivet.service
systemctl start trivet-fence.path trivet-firmware.socket trivet-firmware.path trivet-update.socket
