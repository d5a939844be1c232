# A standby of PostgreSQL copies its primary by name, is admitted as `samenet`, and streams its changes.
# Needs: programs
docker network create -d overlay "$NAME" >/dev/null
common=(--network "$NAME" --user postgres --stop-signal SIGINT --restart-delay 1s -e PGDATA=/tmp/data -e PGHOST=/tmp
    -e PATH=/usr/lib/postgresql/15/bin:/usr/bin --health-cmd 'pg_isready -h 127.0.0.1' --health-interval 2s
    --health-start-period 120s)
create "$NAME-primary" "${common[@]}" programs:1 sh -c 'initdb --no-sync -A trust &&
    echo "host replication all samenet trust" >>$PGDATA/pg_hba.conf && exec postgres -k /tmp -h "*"'
create "$NAME-standby" "${common[@]}" --constraint node.hostname==n2 programs:1 sh -c \
    "until pg_basebackup -h $NAME-primary -D \$PGDATA -R -c fast --no-sync; do sleep 1; done; exec postgres -k /tmp -h '*'"
PATIENCE=120 running "$NAME-standby"
inside "$NAME-primary" 'psql -qc "create table notes as select 42 as answer"'
wait_for is 42 inside "$NAME-standby" 'psql -Atc "select answer from notes"'
inside "$NAME-primary" 'psql -Atc "select state from pg_stat_replication"'
inside "$NAME-standby" 'psql -Atc "select pg_is_in_recovery()"'
