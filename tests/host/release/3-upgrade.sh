# apt upgrades n1 under requests. None fails, and the task stays.
serve_release
version=$(ls site/releases)
task=$(n1 'engine ps -q -f label=netd.task')
start_requests $N1:8080
n1 'apt-get update -qq; apt-get upgrade -qq -y >/dev/null'
wait_for n1 "netctl node ls -o wide | grep -F $version"
wait_for n1 'netctl status'
no_request_failed
is "$task" n1 'engine ps -q -f label=netd.task'
n1 'netctl cluster upgrade --finish'
