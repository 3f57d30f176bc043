# The servers that the catalogue needs. Compose merges this file with the compose.yaml that Celeriac generates.
# None of them publishes a port.

x-server: &server
  restart: unless-stopped
  security_opt: [no-new-privileges:true]
  logging: { driver: json-file, options: { max-size: 20m, max-file: "5" } }

x-redis: &redis
  <<: *server
  image: redis:7.4-alpine
  environment: &redis-password
    REDISCLI_AUTH: "${REDIS_PASSWORD:?set it in .env}"
  # The entry point leaves root only if it starts the server itself.
  command:
    - sh
    - -c
    - >-
      exec docker-entrypoint.sh redis-server --requirepass "$$REDISCLI_AUTH" --masterauth "$$REDISCLI_AUTH"
      --cluster-enabled yes --cluster-node-timeout 5000 --cluster-require-full-coverage no
      --cluster-replica-validity-factor 0 --appendonly yes --maxmemory 1gb --maxmemory-policy noeviction
  healthcheck:
    test: [CMD-SHELL, redis-cli ping | grep -q PONG]
    interval: 5s
    retries: 12

x-after-servers: &after-servers
  depends_on:
    redis-cluster-init: { condition: service_completed_successfully }
    mongodb-replica-0: { condition: service_healthy }

services:
  # The nodes remember each other by IP address, so their addresses must survive a restart.
  redis-cluster-0:
    <<: *redis
    volumes: [redis-0:/data]
    networks: { default: { ipv4_address: 172.29.70.200 } }
  redis-cluster-1:
    <<: *redis
    volumes: [redis-1:/data]
    networks: { default: { ipv4_address: 172.29.70.201 } }
  redis-cluster-2:
    <<: *redis
    volumes: [redis-2:/data]
    networks: { default: { ipv4_address: 172.29.70.202 } }
  redis-cluster-3:
    <<: *redis
    volumes: [redis-3:/data]
    networks: { default: { ipv4_address: 172.29.70.203 } }
  redis-cluster-4:
    <<: *redis
    volumes: [redis-4:/data]
    networks: { default: { ipv4_address: 172.29.70.204 } }
  redis-cluster-5:
    <<: *redis
    volumes: [redis-5:/data]
    networks: { default: { ipv4_address: 172.29.70.205 } }

  # Joins the nodes as three masters with a replica each, unless they are a cluster already.
  redis-cluster-init:
    image: redis:7.4-alpine
    environment: *redis-password
    command:
      - sh
      - -ec
      - |
        nodes=$$(printf 'redis-cluster-%s ' 0 1 2 3 4 5)
        if redis-cli -h redis-cluster-0 cluster info | grep -q '^cluster_slots_assigned:0'; then
          redis-cli --cluster create $$(printf '%s:6379 ' $$nodes) --cluster-replicas 1 --cluster-yes
        fi
        for node in $$nodes; do
          until redis-cli -h $$node cluster info | grep -q '^cluster_state:ok'; do sleep 1; done
        done
    depends_on:
      redis-cluster-0: { condition: service_healthy }
      redis-cluster-1: { condition: service_healthy }
      redis-cluster-2: { condition: service_healthy }
      redis-cluster-3: { condition: service_healthy }
      redis-cluster-4: { condition: service_healthy }
      redis-cluster-5: { condition: service_healthy }

  # A replica set with one member. The first health check initiates it, and it is healthy once it has a primary.
  mongodb-replica-0:
    <<: *server
    image: mongo:8
    command: [mongod, --replSet, catalogue, --bind_ip_all]
    volumes: [mongodb:/data/db]
    healthcheck:
      test: >-
        mongosh --quiet --eval '
        if (!db.hello().setName) rs.initiate({_id: "catalogue", members: [{_id: 0, host: "mongodb-replica-0:27017"}]});
        quit(rs.status().myState === 1 ? 0 : 1)'
      interval: 30s
      timeout: 30s
      retries: 6

  # The simulated suppliers. To use real ones, change SUPPLIERS_URL.
  suppliers:
    <<: *server
    image: catalogue:latest
    command: [python, -m, servers.suppliers]
    init: true
    volumes: [data:/app/data]

  celery-worker: *after-servers
  celery-worker-high-priority: *after-servers
  celery-worker-sync: *after-servers
  celery-worker-workflow: *after-servers
  celery-worker-data: *after-servers
  celery-worker-default: *after-servers
  celery-flower: *after-servers
  recorder: *after-servers
  beat: *after-servers
  metrics: *after-servers

networks:
  default: # If this range is in use, change it here and above before the first start.
    ipam:
      config: [{ subnet: 172.29.70.0/24 }]

volumes:
  redis-0: {}
  redis-1: {}
  redis-2: {}
  redis-3: {}
  redis-4: {}
  redis-5: {}
  mongodb: {}
