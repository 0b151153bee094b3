# Three replicas on one machine, for evaluation:
#   pip wheel --no-deps -w dist . && docker compose -f impl/deploy/compose.yaml up
#
# TLS is off. The ports are published on loopback only, and any local user has full access.
x-replica: &replica
  image: callboard
  build:
    context: ../..
    dockerfile: impl/deploy/Containerfile
  restart: unless-stopped
  stop_grace_period: 30s
  cpu_shares: 10240 # ten times the default, so that busy containers cannot delay lease renewals
  environment:
    CALLBOARD_SERVE_INITIAL_CLUSTER: r1=r1:8201,r2=r2:8201,r3=r3:8201
    CALLBOARD_SERVE_DIAL: r1=r1:50005,r2=r2:50005,r3=r3:50005 # clients learn the published ports instead
    CALLBOARD_SERVE_LISTEN_ADDRESS: 0.0.0.0
    CALLBOARD_SERVE_RAFT_LISTEN_ADDRESS: 0.0.0.0:8201
    CALLBOARD_SERVE_RAFT_ALLOW_PLAINTEXT: "true"
    CALLBOARD_SERVE_DATA_DIR: /data
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8080/readyz')"]
    interval: 5s
    start_period: 30s

services:
  r1:
    <<: *replica
    command: [serve, --id, r1, "--advertise-address=127.0.0.1:50005"]
    volumes: ["r1:/data"]
    ports: ["127.0.0.1:50005:50005", "127.0.0.1:8080:8080"]
  r2:
    <<: *replica
    command: [serve, --id, r2, "--advertise-address=127.0.0.1:50006"]
    volumes: ["r2:/data"]
    ports: ["127.0.0.1:50006:50005", "127.0.0.1:8081:8080"]
  r3:
    <<: *replica
    command: [serve, --id, r3, "--advertise-address=127.0.0.1:50007"]
    volumes: ["r3:/data"]
    ports: ["127.0.0.1:50007:50005", "127.0.0.1:8082:8080"]

volumes: {r1: , r2: , r3: }
