#!/bin/sh
# reserve-disk.sh DATA RUN: gives the reserved blocks of the ext4 file system with the directory DATA to the owner of the directory RUN.
#
# ext4 reserves 5 % of its blocks for root, and most pods run as root. With the reserve, the agent keeps working on a disk that a pod has
# filled. The box's own root programs can still use the reserve, because they have CAP_SYS_RESOURCE. The setting ends with a reboot.
set -eu

findmnt --noheadings --output FSTYPE,FSROOT,TARGET --target "$1" | tail -n 1 | {
  read -r type root target
  # If only a part of the file system is mounted, this is a container, and the disk belongs to its host.
  if [ "$type $root" = "ext4 /" ]; then
    mount --options-source mtab -o "remount,resuid=$(stat -c %u "$2")" "$target"
  else
    echo "No disk space is reserved for the agent: $1 is not on an ext4 file system of this box." >&2
  fi
}
