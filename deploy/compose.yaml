# Three members for development, without TLS or authentication. See docs/guides/containers.md.
name: mainstay

x-member: &member
  image: ${MAINSTAY_IMAGE:-localhost/mainstay/etcd:3.7.5-mainstay0.4.0-dev}
  restart: on-failure
  # A shutdown can take up to 21 seconds.
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 5s
    start_period: 60s

x-settings: &settings
  ETCD_DATA_DIR: /var/lib/etcd/data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_AUTO_COMPACTION_RETENTION: 1h
  ETCD_QUOTA_AUTO_DISARM_PERCENT: "80"
  # Docker can pass the host's HTTP proxy to containers, and members must not use it for peers.
  NO_PROXY: "*"

services:
  etcd1:
    <<: *member
    # Only this service builds or pulls the image, because concurrent builds of one name conflict.
    build:
      context: ..
      args:
        PROFILE: ${MAINSTAY_PROFILE:-release}
    environment:
      <<: *settings
      ETCD_NAME: etcd1
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["etcd1:/var/lib/etcd"]

  etcd2:
    <<: *member
    pull_policy: never
    environment:
      <<: *settings
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["etcd2:/var/lib/etcd"]

  etcd3:
    <<: *member
    pull_policy: never
    environment:
      <<: *settings
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["etcd3:/var/lib/etcd"]

volumes:
  etcd1:
  etcd2:
  etcd3:
