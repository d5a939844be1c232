# A published port accepts a connection as soon as the task has opened it, as passive FTP needs.
create "$NAME" --constraint node.hostname==n1 --stop-grace-period 0s --mount "type=bind,src=$DIR,dst=/d" \
    -p mode=host,target=21100,published=21100 -p mode=host,target=21101,published=21101 -p mode=host,target=21102,published=21102 \
    "$IMAGE" sh -c 'for port in 21100 21101 21102; do
        until [ -e /d/open-$port ]; do sleep 0.05; done
        lab-tool serve --port $port >/d/ready-$port &
    done; wait'
running "$NAME"
touch open-21100
wait_for client bash -c "echo >/dev/tcp/$N1/21100"
outcome "a port that is not open yet" client timeout 5 bash -c "echo >/dev/tcp/$N1/21101"
for port in 21101 21102; do
    outcome "port $port at once" client timeout 20 bash -c "
        touch $DIR/open-$port
        until [ -s $DIR/ready-$port ]; do sleep 0.002; done
        echo >/dev/tcp/$N1/$port"
done
