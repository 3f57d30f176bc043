#!/bin/sh
# Like the official entry points, this prepares the data and leaves root only if the command is the server itself.
set -eu
case $1 in
  redis-server) user=redis folders=/data ;;
  postgres) user=postgres folders="$PGDATA /var/run/postgresql" ;;
  rabbitmq-server) user=rabbitmq folders=/var/lib/rabbitmq ;;
  mongod) user=mongodb folders=/data/db ;;
  *) exec "$@" ;;
esac
if [ "$(id -u)" = 0 ]; then
  mkdir -p $folders
  chown -R $user $folders
  exec setpriv --reuid=$user --regid=$user --clear-groups "$0" "$@"
fi
if [ $user = postgres ] && [ ! -e "$PGDATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" | initdb --no-sync --username="$POSTGRES_USER" --pwfile=/dev/stdin --auth-host=scram-sha-256 --auth-local=trust
  # The official image also starts once on its socket alone, which a health check must not mistake for ready.
  pg_ctl start --wait --timeout=600 --options="-c listen_addresses="
  createdb --username="$POSTGRES_USER" "$POSTGRES_DB"
  pg_ctl stop --wait --timeout=600
  echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
  echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
fi
exec "$@"
