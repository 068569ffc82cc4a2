# Three nodes on one machine, for development. See docs/operations/deployment.md.
# Copy this file to the folder that has your Dockerfile.

x-environment: &environment
  CLUSTER: node1:7171,node2:7171,node3:7171
  INITIAL_SIZE: "3"
  CREATE: ""
  OPTIONS: --console
  RAFTIFY_SECRET_FILE: /run/secrets/raftify
  RAFTIFY_ADDRESS: node1:7171,node2:7171,node3:7171 # for `docker compose exec`

x-node: &node
  build: .
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  secrets: [raftify]
  healthcheck:
    # Docker can put http_proxy into each container. The empty ProxyHandler ignores it.
    test:
      - CMD
      - python
      - -Ic
      - import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7180/readyz')
    interval: 5s
    timeout: 5s
    start_period: 60s

# No depends_on: a node becomes healthy only together with the others.
services:
  node1:
    <<: *node
    environment: {<<: *environment, NAME: node1, ADDRESS: "node1:7171"}
    ports: ["127.0.0.1:7171:7171", "127.0.0.1:7181:7180"]
    volumes: ["node1:/var/lib/raftify"]
  node2:
    <<: *node
    environment: {<<: *environment, NAME: node2, ADDRESS: "node2:7171"}
    ports: ["127.0.0.1:7172:7171", "127.0.0.1:7182:7180"]
    volumes: ["node2:/var/lib/raftify"]
  node3:
    <<: *node
    environment: {<<: *environment, NAME: node3, ADDRESS: "node3:7171"}
    ports: ["127.0.0.1:7173:7171", "127.0.0.1:7183:7180"]
    volumes: ["node3:/var/lib/raftify"]

secrets:
  raftify: {file: private/secret}

volumes:
  node1:
  node2:
  node3:
