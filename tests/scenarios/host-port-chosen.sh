# A host-mode port without a number gets one, which the task list shows.
create "$NAME" --constraint node.hostname==n2 -p mode=host,target=80 --init "$IMAGE" sh -c 'echo task >/index.html; httpd -f -p 80 -h /'
port() { tasks "$NAME" | jq -e '.[0].Status.PortStatus.Ports[0].PublishedPort'; }
ask() { client curl -fsm 2 "http://$N2:$(port)/"; }
wait_for port
wait_for ask
ask
