# A global service follows the labels of the nodes, and counts only the nodes that meet its constraints.
label() { wait_for docker node update "$@"; }
expect() {
    wait_for is "$1" nodes_of "$NAME"
    wait_for is "$2" replicas "$NAME"
    echo "[$1] $2"
}
create "$NAME" --mode global --constraint "node.labels.$NAME==yes" "${SLEEPER[@]}"
expect '' 0/0
label --label-add "$NAME=yes" n2
expect n2 1/1
label --label-add "$NAME=yes" n1
expect 'n1 n2' 2/2
label --label-rm "$NAME" n2
expect n1 1/1
