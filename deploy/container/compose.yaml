# Three nodes on one machine, for development. See docs/operations/containers.md.
name: raftify

x-node: &node
  build:
    context: ../..
    dockerfile: deploy/container/Containerfile
  # The last item is the class that the nodes run, as MODULE:CLASS.
  entrypoint: [raftify-cli, serve, "raftify:Locks"]
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  secrets: [raftify]
  environment:
    RAFTIFY_SECRET_FILE: /run/secrets/raftify
    RAFTIFY_ADDRESS: node1:7171,node2:7171,node3:7171 # for `docker compose exec`
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7180/readyz')"]
    interval: 5s
    timeout: 5s
    start_period: 60s

# No depends_on: a node becomes healthy only together with the others.
services:
  node1:
    <<: *node
    command: >-
      --name node1 --address node1:7171 --cluster node1:7171,node2:7171,node3:7171
      --listen-address 0.0.0.0:7171 --http 0.0.0.0:7180 --console --data-dir /var/lib/raftify/data
    ports: ["127.0.0.1:7171:7171", "127.0.0.1:7181:7180"]
    volumes: ["node1:/var/lib/raftify"]
  node2:
    <<: *node
    command: >-
      --name node2 --address node2:7171 --cluster node1:7171,node2:7171,node3:7171
      --listen-address 0.0.0.0:7171 --http 0.0.0.0:7180 --console --data-dir /var/lib/raftify/data
    ports: ["127.0.0.1:7172:7171", "127.0.0.1:7182:7180"]
    volumes: ["node2:/var/lib/raftify"]
  node3:
    <<: *node
    command: >-
      --name node3 --address node3:7171 --cluster node1:7171,node2:7171,node3:7171
      --listen-address 0.0.0.0:7171 --http 0.0.0.0:7180 --console --data-dir /var/lib/raftify/data
    ports: ["127.0.0.1:7173:7171", "127.0.0.1:7183:7180"]
    volumes: ["node3:/var/lib/raftify"]

secrets:
  raftify: {file: private/secret}

volumes:
  node1:
  node2:
  node3:
