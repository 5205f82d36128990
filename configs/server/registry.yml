# Debian's docker-registry as the store for the apps and the software of the fleet @FLEET@. nginx stands before it, and checks the logins.
# All paths are relative to the working directory. To start it by hand, run `cd server && docker-registry serve registry.yml`.
version: 0.1
log:
  level: warn
  accesslog: { disabled: true }
storage:
  filesystem: { rootdirectory: registry }
  delete: { enabled: true }
http:
  net: unix
  addr: registry.sock
  relativeurls: true
