# An alias of two services gives the tasks of both, in any case of letters, and lasts until the second service is removed.
docker network create -d overlay --attachable "$NAME" >/dev/null
for service in blue green; do create "$NAME-$service" --network "name=$NAME,alias=site" "${SLEEPER[@]}"; done
asker=$(docker run -d --rm --network "$NAME" "${SLEEPER[@]}")
found() { docker exec "$asker" nslookup -type=a "$1." | grep -c '^Address: 10\.'; }
wait_for is 2 found site
echo "site: 2, SiTe: $(found SiTe), tasks.site: $(found tasks.site)"
docker service rm "$NAME-blue" >/dev/null
wait_for is 0 found "$NAME-blue"
wait_for is 1 found site
docker service rm "$NAME-green" >/dev/null
wait_for is 0 found site
echo "gone with the second service"
docker rm -f "$asker" >/dev/null
