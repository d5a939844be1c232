# Lists of services, tasks and nodes follow their filters.
create "$NAME-web" --replicas 2 --label "$NAME=front" "${SLEEPER[@]}"
create "$NAME-agent" --mode global --label "$NAME=back" "${SLEEPER[@]}"
running "$NAME-web" 2
running "$NAME-agent" 2
services() { echo "services $*: $(docker service ls --format '{{.Name}}' $(printf -- '-f %s ' "$@") | xargs)"; }
services "name=$NAME-w"
services "label=$NAME"
services "label=$NAME=back"
services "name=$NAME" mode=global
services "name=$NAME" mode=replicated
tasks_with() { echo "tasks $*: $(docker service ps -q "$NAME-web" $(printf -- '-f %s ' "$@") | wc -l)"; }
tasks_with "name=$NAME-web.1"
tasks_with "name=$NAME-web.1" "name=$NAME-web.2"
tasks_with node=n2
tasks_with node=self
tasks_with desired-state=shutdown
echo "node ps: $(docker node ps n2 -q -f "name=$NAME" | wc -l)"
for filter in role=manager role=worker name=n2; do
    echo "nodes $filter: $(docker node ls -f $filter --format '{{.Hostname}}' | xargs)"
done
for is_task in true false; do echo "is-task=$is_task: $(docker ps -q -f "name=$NAME" -f is-task=$is_task | wc -l)"; done
