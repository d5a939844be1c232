# Tasks get different addresses from their network's `--ip-range`, and the task list shows them.
docker network create -d overlay --subnet 10.202.0.0/16 --ip-range 10.202.7.0/24 --gateway 10.202.0.9 "$NAME" >/dev/null
create "$NAME" --replicas 3 --network "$NAME" "${SLEEPER[@]}"
running "$NAME" 3
tasks "$NAME" | jq -r '.[].NetworksAttachments[].Addresses[]' | sort -u >listed
sed 's,[0-9]*/,x/,' listed
outcome "the container has a listed one" grep -F "$(inside "$NAME" 'hostname -i')/" listed
outcome "a range outside the subnet" docker network create -d overlay --subnet 10.203.0.0/24 --ip-range 10.204.0.0/25 "$NAME-range"
outcome "a gateway outside the subnet" docker network create -d overlay --subnet 10.203.0.0/24 --gateway 10.204.0.1 "$NAME-gateway"
