# Two coordinators behind one address, on PostgreSQL, S3 and Valkey. docs/operate.md says how to start them.
name: sentinel

x-s3: &s3
  AWS_ENDPOINT_URL: http://seaweedfs:8333
  AWS_ACCESS_KEY_ID: sentinel
  AWS_SECRET_ACCESS_KEY: ${S3_SECRET:?}
  AWS_DEFAULT_REGION: us-east-1

x-coordinator: &coordinator
  build: .
  restart: unless-stopped
  user: ${NETWORK_UID:?}  # Only their owner can read the shared network's files.
  environment:
    <<: *s3
    SENTINEL_NETWORK: /run/secrets/network
    SENTINEL_DATABASE: postgresql://sentinel:${POSTGRES_PASSWORD:?}@postgres:5432/sentinel
    SENTINEL_BLOBS: s3://sentinel-blobs/market
    SENTINEL_RELAY: valkey://:${VALKEY_PASSWORD:?}@valkey:6379
  command: ["--trusted-proxy=172.29.87.0/24"]
  secrets: [network]
  depends_on:
    postgres: {condition: service_healthy}
    valkey: {condition: service_started}
    bucket: {condition: service_completed_successfully}

services:
  proxy:
    image: haproxy:3.5.2
    restart: unless-stopped
    user: ${NETWORK_UID:?}
    ports: ["8700:8700"]
    volumes: ["./deploy/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    secrets: [tls]

  coordinator-1: *coordinator
  coordinator-2: *coordinator

  postgres:
    image: postgres:15.20  # A later major version would not open the volume of a stored network.
    restart: unless-stopped
    environment:
      POSTGRES_USER: sentinel
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    command: ["-c", "max_connections=300"]
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      test: ["CMD", "pg_isready", "--host=127.0.0.1", "--username=sentinel"]
      interval: 5s

  valkey:
    image: valkey/valkey:9.1.0  # This is the latest version that CI can install and test.
    restart: unless-stopped
    # Tensors live for a minute, so nothing is saved. The memory is 1.5 times the default of --max-relay-gb.
    command: ["valkey-server", "--requirepass", "${VALKEY_PASSWORD:?}", "--save", "", "--maxmemory", "12g"]
    ports: ["127.0.0.1:6379:6379"]

  seaweedfs:
    image: chrislusf/seaweedfs:4.18  # This is the latest version that CI can install and test.
    restart: unless-stopped
    environment: *s3
    # Only S3 asks for a key. So all other parts listen on the container's loopback.
    command:
      - server
      - -dir=/data
      - -ip=127.0.0.1
      - -master.volumeSizeLimitMB=1024
      - -volume.max=0
      - -s3
      - -s3.ip.bind=0.0.0.0
      - -s3.port.iceberg=0
    ports: ["127.0.0.1:8333:8333"]  # For `network up --store-url`, put a TLS proxy in front of this port.
    volumes: ["seaweedfs:/data"]

  bucket:
    build: .
    environment:
      <<: *s3
      AWS_MAX_ATTEMPTS: "12"
    entrypoint:
      - python
      - -c
      - |
        import boto3
        s3 = boto3.client("s3")
        if not s3.list_buckets().get("Buckets"):
            s3.create_bucket(Bucket="sentinel-blobs")
    depends_on: [seaweedfs]

secrets:
  network: {file: "${NETWORK_DIR:?}/coordinator.json"}
  tls: {file: "${NETWORK_DIR:?}/tls.pem"}

volumes:
  postgres:
  seaweedfs:

networks:
  default:
    ipam:
      config: [{subnet: 172.29.87.0/24}]
