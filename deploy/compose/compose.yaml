# One node on a Docker host. docs/build-farms.md has the commands.
name: imirror
services:
  imirror:
    image: imirror
    pull_policy: never
    build:
      context: ../..
      dockerfile: deploy/container/Containerfile
    # Nodes find each other by multicast, and tell their clients apart by address.
    network_mode: host
    restart: unless-stopped
    stop_grace_period: 60s
    # These variables are passed on only if they are set, as in a file .env in this directory.
    environment:
      - IMIRROR_SITE_TOKEN
      - IMIRROR_SITE_SEEDS
      - IMIRROR_PUBLIC_ADDRESS
      - IMIRROR_CACHE_SIZE
    volumes:
      - state:/var/lib/imirror
      - cache:/var/cache/imirror
      - ./settings.toml:/etc/imirror/conf.d/settings.toml:ro
volumes:
  state:
  cache:
