# All agent settings, for use with --config. The commented-out values are the defaults.
# Each is also a flag (--heartbeat-ms) and an environment variable (TRIVET_HEARTBEAT_MS).
# Flags override variables, and variables override this file.

# Directory for the identity, log and databases. The value must be a directory path. (TRIVET_DATA)
#data: /var/lib/trivet

# Name of this node (the host name if not set). The name must be 1 to 63 letters, digits, dots,
# dashes or underscores, and start with a letter or digit. (TRIVET_NAME)
#name: shop-1

# Cluster name; nodes with the same cluster name find each other. If not set, it is read from the
# existing data or the join token. The name must be 1 to 63 letters, digits, dots, dashes or
# underscores, and start with a letter or digit. (TRIVET_CLUSTER)
#cluster: trivet

# Cluster-wide time zone for 'localtime' in SQL. Defaults to the zone of the cluster's first box. If
# you set it on several boxes, use the same value. The value must be a time zone name, such as
# Europe/Berlin or UTC. (TRIVET_TIME_ZONE)
#time-zone:

# File with the cluster key, which encrypts traffic between nodes. Used on first start and when the
# file changes. Without a key, the agent runs alone on loopback (systemd default: the trivet-key
# credential). The value must be a file path. (TRIVET_KEY)
#key:

# Join token for a new node (see `trivet token create --join`). Prefer --token-file, because other
# users of this machine can see flags. The value must be only letters, digits, dashes and
# underscores. (TRIVET_TOKEN)
#token:

# File with the join token, needed only until the node has the cluster key (systemd default: the
# trivet-token credential). The value must be a file path. (TRIVET_TOKEN_FILE)
#token-file:

# Loopback address for the HTTP API. The value must be HOST:PORT, such as 127.0.0.1:4001 or
# [::1]:4001 (port 0 to 65535, where 0 picks a free port). (TRIVET_HTTP)
#http: 127.0.0.1:4001

# Require an access token on the --http address too (see `trivet token`). The value must be one of
# on, off. (TRIVET_HTTP_TOKENS)
#http-tokens: off

# Let any local user restore backups, remove nodes and read fleet secrets on the --http address
# without a token, as `trivet dev` does. The value must be one of on, off. (TRIVET_HTTP_ADMIN)
#http-admin: off

# Web origin allowed to call the API from a browser (CORS), such as http://localhost:8000.
# Repeatable, or comma-separated in the environment variable. Each value must be https://HOST[:PORT]
# or http://HOST[:PORT], with no path or wildcard (at most 32 values). (TRIVET_HTTP_ORIGIN)
#http-origin:

# Unix socket that gives root and the agent's user full API access (systemd default: api.sock in the
# RuntimeDirectory). The value must be a path or "off". (TRIVET_SOCKET)
#socket:

# Site credentials file from `trivet site create`. Ignored once the cluster belongs to a fleet
# (systemd default: the trivet-site credential). The value must be a file path. (TRIVET_SITE_FILE)
#site-file:

# Keepalive interval for the connection to the fleet's broker. Shortened automatically if idle
# connections get dropped. The value must be a duration from 5s to 20m, in whole seconds (the
# default unit). (TRIVET_FLEET_KEEPALIVE)
#fleet-keepalive: 5m

# What operators may do through the fleet's tunnel: what their grant allows, only read, or nothing.
# The strictest value among the running boxes applies. The value must be one of on, reader, off.
# (TRIVET_REMOTE_ACCESS)
#remote-access: on

# Bandwidth limit, in bytes per second, for all remote-access tunnels that end at this box. The
# value must be a whole number of bytes from 16384 to 1073741824. (TRIVET_TUNNEL_RATE)
#tunnel-rate: 262144

# Directory for app configuration from the fleet, one NAME.json per app. Other .json files in it are
# deleted. Files with secrets are readable only by the agent's group (systemd default: apps in the
# RuntimeDirectory). The value must be a path or "off". (TRIVET_APP_DIR)
#app-dir:

# URL of a file from `trivet update publish`. The site checks it daily, and installs its releases,
# until a box sets this to `off`. The value must be an http:// or https:// URL, or "off".
# (TRIVET_UPDATE_CHANNEL)
#update-channel:

# Daily time window in which an update may start. Without a zone, it uses --time-zone or the box's
# zone. If not set, updates start at any time. The value must be two different times and an optional
# time zone, such as "02:00-05:00 Europe/Vienna", or "always". (TRIVET_UPDATE_WINDOW)
#update-window:

# If a box fails after a restart with new settings from its fleet, it reverts them. Raise this
# number in the fleet's document to make it try them again. The value must be a whole number of
# attempts from 1 to 1000000. (TRIVET_RESTART_ATTEMPT)
#restart-attempt: 1

# Bandwidth limit, in bytes per second, for updates, apps and tables together, and for backups. The
# value must be a whole number of bytes from 1024 to 1073741824. (TRIVET_UPDATE_RATE)
#update-rate: 1048576

# Directory with the public keys (*.pem) that may sign updates and channels. The value must be a
# directory path. (TRIVET_ARTIFACT_KEYS)
#artifact-keys: /etc/trivet/artifact-keys

# Unix socket through which the agent asks the installer to install updates. The value must be a
# file path. (TRIVET_INSTALLER_SOCKET)
#installer-socket: /run/trivet-update.sock

# Network address for the HTTPS API. Clients need an access token (see `trivet token`). The value
# must be HOST:PORT, such as 127.0.0.1:4001 or [::1]:4001 (port 0 to 65535, where 0 picks a free
# port), or "off". (TRIVET_HTTPS)
#https:

# PEM certificate file for --https, reloaded when it changes. If not set, the cluster's CA issues
# one (see `trivet key show --ca`). The value must be a file path. (TRIVET_HTTPS_CERT)
#https-cert:

# PEM private key file for --https-cert. The value must be a file path. (TRIVET_HTTPS_KEY)
#https-key:

# Address for the etcd v3 API. A loopback address (127.0.0.1:2379) is open to all local users. Any
# other address requires TLS client certificates (see `trivet key create --client`). The value must
# be HOST:PORT, such as 127.0.0.1:4001 or [::1]:4001 (port 0 to 65535, where 0 picks a free port),
# or "off". (TRIVET_ETCD)
#etcd:

# Unix socket for the etcd v3 API, such as /run/trivet/etcd.sock. Only root and the agent's user can
# connect. The value must be a path or "off". (TRIVET_ETCD_SOCKET)
#etcd-socket:

# Floating IP address of the site. It moves to a working box, and serves HTTPS, kubectl and node
# ports. Set the same unused LAN address on every box. The value must be an IPv4 host address with a
# prefix length, such as 192.168.1.50/24, or "off". (TRIVET_SITE_ADDRESS)
#site-address:

# Kubernetes mode. `auto`: trivet.service runs it if trivet-kubernetes is installed and 1 GiB of
# memory is available. `vote`: run no pods, but help with pod failover. `off`: only store data and
# vote. The value must be one of auto, on, vote, off. (TRIVET_KUBERNETES)
#kubernetes: auto

# External etcd endpoint for the Kubernetes API server to use instead of Trivet. Set the same on
# every box. Repeatable, or comma-separated in the environment variable. Each value must be
# https://HOST:PORT or http://HOST:PORT (at most 9 values). (TRIVET_KUBERNETES_DATASTORE)
#kubernetes-datastore:

# Address range of the pods. Set the same on every box. It cannot change once Kubernetes has
# started. The value must be the first address of an IPv4 range and the prefix /16, within one of
# 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10. (TRIVET_KUBERNETES_CLUSTER_CIDR)
#kubernetes-cluster-cidr: 10.42.0.0/16

# Address range of the Services. Set the same on every box. It cannot change once Kubernetes has
# started. The value must be the first address of an IPv4 range and a prefix from /12 to /24, within
# one of 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10. (TRIVET_KUBERNETES_SERVICE_CIDR)
#kubernetes-service-cidr: 10.43.0.0/16

# Extra name in the certificate of the Kubernetes API server, such as that of a load balancer. Each
# value must be a DNS name or an IPv4 address (at most 32 values), or the only value must be "none".
# (TRIVET_KUBERNETES_NAME)
#kubernetes-name:

# Log the requests of users and pods to the Kubernetes API server, in its journal. The value must be
# one of on, off. (TRIVET_KUBERNETES_AUDIT)
#kubernetes-audit: off

# All Kubernetes add-ons to enable. If any box sets this, it replaces the defaults and the choices
# of `trivet addon`. Each value must be one of network-policy, metrics, load-balancer, devices,
# registry, ingress (at most 32 values), or the only value must be "none". (TRIVET_ADDONS)
#addons:

# Prometheus remote write URL, to which each box with Kubernetes sends a few metrics. It may have a
# login. On the fleet's server, the site uses its own. The value must be an http:// or https:// URL,
# or "off". (TRIVET_METRICS_TO)
#metrics-to:

# DNS server that resolves outside names for pods. If not set, the box's own servers are used. Each
# value must be an IP address (at most 32 values), or the only value must be "none".
# (TRIVET_DNS_FORWARDER)
#dns-forwarder:

# Extra host name that pods can resolve. Each value must be NAME=ADDRESS, such as
# printer.shop=192.168.1.9 (at most 32 values), or the only value must be "none". (TRIVET_DNS_HOST)
#dns-host:

# Address for the embedded MQTT broker, which carries the traffic between nodes (systemd default
# with a cluster key: 0.0.0.0:8883). The value must be HOST:PORT, such as 127.0.0.1:4001 or
# [::1]:4001 (port 0 to 65535, where 0 picks a free port), or "off". (TRIVET_MQTT)
#mqtt: 127.0.0.1:1883

# Address at which devices and programs speak MQTT, over TCP, TLS or WebSocket. They need an access
# token, except on loopback. The value must be HOST:PORT, such as 127.0.0.1:4001 or [::1]:4001 (port
# 0 to 65535, where 0 picks a free port), or "off". (TRIVET_DEVICE_MQTT)
#device-mqtt:

# Maximum size of an MQTT packet from a device. A change applies to new connections. The value must
# be a whole number of bytes from 16384 to 4194304. (TRIVET_DEVICE_PACKET_LIMIT)
#device-packet-limit: 1048576

# Maximum number of MQTT clients on this box. Each access token has a share of it. The value must be
# a whole number of connections from 1 to 100000. (TRIVET_DEVICE_CONNECTIONS)
#device-connections: 2000

# Packets per second that the MQTT clients at one address may send. Every 512 bytes count as a
# further packet. A box reads up to 4 times as many from clients with access tokens, and delivers up
# to 20 times as many messages. Each token has a share of both. The value must be a whole number of
# packets from 100 to 1000000. (TRIVET_DEVICE_RATE)
#device-rate: 2000

# Maximum number of MQTT subscriptions on this box. Each access token has a share of it. The value
# must be a whole number of subscriptions from 1 to 1000000. (TRIVET_DEVICE_SUBSCRIPTIONS)
#device-subscriptions: 20000

# Maximum number of MQTT sessions at the site. Each access token has a share of it. The leader's
# value applies. The value must be a whole number of sessions from 1 to 100000.
# (TRIVET_DEVICE_SESSIONS)
#device-sessions: 10000

# Size limit of the retained MQTT messages. Each access token has a share of it. The leader's value
# applies. The value must be a whole number of bytes from 65536 to 1073741824.
# (TRIVET_DEVICE_RETAINED)
#device-retained: 33554432

# Lifetime of this node's certificate, which is renewed after two thirds of that time. The value
# must be a duration from 10s to 3650d, in whole seconds (the default unit).
# (TRIVET_CERTIFICATE_LIFE)
#certificate-life: 90d

# MQTT broker for reaching other nodes. Repeatable, or comma-separated in the environment variable.
# Do not put a password in the flag, because other local users can see it. Each value must be
# mqtt[s]://[USER:PASSWORD@]HOST:PORT, with no path or query (at most 32 values). Percent-encode
# special characters in the password, such as %40 for @. (TRIVET_PEER)
#peer:

# PEM file with the CA certificates for mqtts:// site brokers. If not set, Mozilla's root
# certificates are used. The value must be a file path. (TRIVET_PEER_CA)
#peer-ca:

# How to find other nodes. `mdns` searches the networks that the embedded broker listens on (systemd
# default with a cluster key: mdns). The value must be one of mdns, off. (TRIVET_DISCOVERY)
#discovery: off

# Number of nodes to wait for before creating a new cluster. `trivet card` sets it to the size of
# the site. Ignored once the node has data. The value must be a whole number of nodes from 1 to 9.
# (TRIVET_BOOTSTRAP_EXPECT)
#bootstrap-expect: 1

# Interval between the leader's heartbeats. The value must be a duration from 20ms to 5s, in whole
# milliseconds (the default unit). (TRIVET_HEARTBEAT_MS)
#heartbeat-ms: 150ms

# Heartbeat interval between writes. Longer intervals delay failure detection. Use 30s on metered
# links, or 0 to keep the normal interval. The value must be a duration from 0 to 1m, in whole
# milliseconds (the default unit). (TRIVET_IDLE_HEARTBEAT_MS)
#idle-heartbeat-ms: 1s

# Time without a leader before a voter starts an election (randomized up to double). At least 3
# heartbeat intervals. The value must be a duration from 100ms to 1m, in whole milliseconds (the
# default unit). (TRIVET_ELECTION_TIMEOUT_MS)
#election-timeout-ms: 900ms

# Upper limit for the election timeout, which grows automatically on slow networks and disks. The
# value must be a duration from 100ms to 10m, in whole milliseconds (the default unit).
# (TRIVET_ELECTION_TIMEOUT_MAX_MS)
#election-timeout-max-ms: 10s

# Amount of log kept on disk and in memory so that offline nodes can catch up. A node that is
# further behind gets a snapshot. The value must be a whole number of bytes from 65536 to
# 1073741824. (TRIVET_LOG_RETAIN)
#log-retain: 8388608

# How long a downgrade remains possible after all nodes have been upgraded. The value must be a
# duration from 0 to 365d, in whole seconds (the default unit). (TRIVET_UPGRADE_DELAY)
#upgrade-delay: 1h

# Default timeout for writes. The value must be a duration from 100ms to 10m, in whole milliseconds
# (the default unit). (TRIVET_REQUEST_TIMEOUT_MS)
#request-timeout-ms: 10s

# Maximum timeout that a request may specify. The value must be a duration from 100ms to 10m, in
# whole milliseconds (the default unit). (TRIVET_REQUEST_TIMEOUT_MAX_MS)
#request-timeout-max-ms: 1m

# Default timeout for queries. The value must be a duration from 100ms to 10m, in whole milliseconds
# (the default unit). (TRIVET_QUERY_TIMEOUT_MS)
#query-timeout-ms: 10s

# Maximum size of a request body. The value must be a whole number of bytes from 1024 to 8388608.
# (TRIVET_BODY_LIMIT)
#body-limit: 4194304

# Minimum free disk space. Below it, this node gives up leadership and rejects writes that would
# grow the database. 0 disables the check. The value must be a whole number of bytes from 0 to
# 1099511627776. (TRIVET_DISK_WATERMARK)
#disk-watermark: 67108864

# Size limit for etcd keys and their history. Above it, requests that add data are rejected. The
# leader's value applies. The value must be a whole number of bytes from 1048576 to 8589934592.
# (TRIVET_ETCD_QUOTA)
#etcd-quota: 2147483648

# All tables whose changes go into the stream. If the leader has this setting, it replaces the
# choices of `trivet capture`. Each value must be a table's name (at most 32 values), or the only
# value must be "none". (TRIVET_CAPTURE)
#capture:

# Size limit of the stream. Above it, the oldest messages are deleted. Row changes that wait for
# head office may take as much again, and devices' messages for head office half as much. The
# leader's value applies. The value must be a whole number of bytes from 1048576 to 8589934592.
# (TRIVET_STREAM_LIMIT)
#stream-limit: 134217728

# Directory to which this node writes scheduled backups of the database, ideally on another disk.
# The value must be a directory path. (TRIVET_BACKUP_DIR)
#backup-dir:

# S3 bucket, with its login, that holds the site's backups instead of the fleet's server. The value
# must be like https://KEY:SECRET@s3.example/BUCKET/PREFIX. (TRIVET_BACKUP_TO)
#backup-to:

# Password that encrypts the backups in `backup-to`, for a site outside a fleet. Keep a copy off the
# site: nothing can be restored without it. The value must be at least 16 characters long.
# (TRIVET_BACKUP_PASSWORD)
#backup-password:

# Interval between scheduled backups. The value must be a duration from 1m to 365d, in whole seconds
# (the default unit). (TRIVET_BACKUP_INTERVAL)
#backup-interval: 1d

# Number of recent backups that this node keeps in `backup-dir`. The value must be a whole number of
# backups from 1 to 10000. (TRIVET_BACKUP_KEEP)
#backup-keep: 7

# Whether this node may become a voter. With `never`, it is not chosen even if its score is high.
# The value must be one of auto, never. (TRIVET_VOTER)
#voter: auto

# Label for this node, such as domain=rack-2. Repeatable, comma-separated in the environment
# variable, or a `labels` map in the config file. Each label must be KEY=VALUE with a lower-case
# key, using only letters, digits, dots, dashes and underscores (at most 16 labels). (TRIVET_LABEL)
#labels:

# Minimum severity to log. The value must be one of error, warn, info, debug. (TRIVET_LOG_LEVEL)
#log-level: info
