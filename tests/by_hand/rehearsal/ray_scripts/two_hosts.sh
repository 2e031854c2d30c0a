# Run the given command on two hosts with one GPU each, as a launch script for Ray would.
set -e
export VLLM_HOST_IP=$(hostname -i)
ray start --head --num-gpus 1
ray start --node-ip-address host2 --num-gpus 1
"$@"
