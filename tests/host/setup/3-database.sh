# A stack file without any label of netd keeps its database private, and its site answers IPv6 clients.
n1 'cat >shop.yml' <<'END'
version: "3.8"
services:
  db:
    image: db:1
    command: /usr/bin/redis-server --dir /data --appendonly yes --protected-mode no
    ports: ["127.0.0.1:6379:6379"]
  web:
    image: web:1
    init: true
    ports: ["8080:80"]
END
# The database is to start on n2, and no constraint is to keep it there.
n1 'netctl node pause n1
    netctl stack deploy --resolve-image never --timeout 5m -c shop.yml shop
    netctl node activate n1'
n1 'docker service ps shop_db -f desired-state=running | grep -w n2'

wait_for database_answers +OK SET order 42
wait_for page $N1:8080
wait_for page '[fd18::12]:8080'
for address in $N1 $N2 fd18::11 fd18::12; do
    refused timeout 20 bash -c "exec 3<>/dev/tcp/$address/6379" 2>/dev/null
done
