#!/bin/sh
# reserve-disk.sh DATA RUN: gives the reserved blocks of the ext4 file system with the directory DATA to the owner of the directory RUN.
#
# ext4 reserves 5 % of its blocks for root, and most pods run as root. With the reserve, the agent keeps working on a disk that a pod has
# filled. The box's own root programs can still use the reserve, because they have CAP_SYS_RESOURCE. The setting ends with a reboot.
set -eu

device=$(findmnt --noheadings --nofsroot --output SOURCE --target "$1" | tail -n 1)
# If only parts of the file system are mounted, this is a container, and the disk belongs to its host.
whole=$(findmnt --noheadings --raw --types ext4 --output FSROOT,TARGET --source "$device" | sed -n 's,^/ ,,p' | head -n 1)
if [ -n "$whole" ]; then
  mount --options-source mtab -o "remount,resuid=$(stat -c %u "$2")" "$whole"
else
  echo "No disk space is reserved for the agent: $1 is not on an ext4 file system of this box." >&2
fi
