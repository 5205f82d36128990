/**
 * The system tier runs these files again with larger parameters (see `parameter`), as `system/long/<file>`. It also runs all other unit
 * tests again, since it has a random seed.
 */
export const LONG_FORMS: Readonly<Record<string, Readonly<Record<string, number>>>> = {
  "cluster/certificates": { LIFE_S: 60, LIVES: 10 },
  "cluster/data/mqtt-failover": { KILLS: 24 },
  "cluster/data/mqtt-protocol": { RUNS: 20_000 },
  "cluster/etcd/fuzz": {
    WATCHES: 9_000,
    KEY_BYTES: 1,
    SENT_BYTES: 1_000_000,
    CALLS: 800,
    ELECTION_MS: 900,
    ROUNDS: 1_500,
    PING_WAIT_MS: 120_000,
  },
  "cluster/etcd/http2": { RUNS: 20_000 },
  "cluster/etcd/known-pains": {
    WRITES: 1_000,
    LARGE_VALUES: 40,
    LEASES: 10_000,
    LEASES_END_MS: 40_000,
    PAGED_VALUES: 50,
    ELECTION_MS: 900,
  },
  "cluster/fleet": { KILLS: 20 },
  "cluster/hostile-clients": { ATTACK_MS: 20_000 },
  "cluster/hostile/clients": { MUTATIONS: 1_000 },
  "cluster/http-fuzz": { RUNS: 50_000 },
  "cluster/life": { KILLS: 50, KILLS_OF_ALL: 20 },
  "cluster/network/join": { KILLS: 10 },
  "cluster/network/mqtt-proxy": { ROUNDS: 5 },
  "cluster/old-cpu": { EMULATED: 1 },
  "cluster/startup": { CUT_STRIDE: 1 },
  "system/etcd/kubernetes": { API_SERVERS: 3, OBJECTS: 1_000, COMPACTION_S: 30 },
  "unit/placement/plan-properties": { RUNS: 100_000 },
  "unit/sim/sim": { SEEDS: 1_000 },
  "cluster/store/capture": { SEEDS: 60 },
  "cluster/store/determinism": { RESTART_STRIDE: 2 },
  "cluster/store/determinism-property": { RUNS: 200 },
  "cluster/store/install-kill": { STEP: 1 },
  "cluster/store/kv": { STEPS: 30_000 },
};
