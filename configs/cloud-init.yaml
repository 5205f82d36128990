#cloud-config
# One box of a cluster, for images of Debian 13 that have cloud-init: its user data. What is to be filled in is in capitals.
# Nothing in it belongs to one box, so that all of them can have the same.

write_files:
  # What `trivet key` has printed. A box that comes later can have a join token instead, in /etc/credstore/trivet-token.
  - path: /etc/credstore/trivet-key
    permissions: "0600"
    content: KEY

  # Any setting of configs/trivet.yaml may stand here. One for each line: a value may have spaces.
  - path: /etc/systemd/system/trivet.service.d/shop.conf
    content: |
      [Service]
      Environment="TRIVET_CLUSTER=shop-12"
      Environment="TRIVET_LABEL=site=graz,domain=till"

  # Whose firmware the box installs: the public key that `trivet artifact keygen` makes. Left out: nobody's.
  - path: /etc/trivet/artifact-keys/shop.pem
    content: |
      PUBLIC-KEY

runcmd:
  # The Debian package of a release, at a URL that the boxes can reach. NUMBER is its checksum from SHA256SUMS.
  - [/usr/lib/apt/apt-helper, -o, Acquire::Retries=10, download-file, "https://HOST/trivet_0.1.0_all.deb", /root/trivet.deb, "SHA256:NUMBER"]
  - [apt-get, update]
  - [apt-get, install, --yes, /root/trivet.deb]
