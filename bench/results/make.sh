#!/usr/bin/env bash
# Repeats every measurement and regenerates README.md in this directory. It takes about two hours.
# It needs root to drop the page cache, the other stores' packages (see bench/README.md), and
# `pip install -e '.[peers,page]'`. A run with failed operations exits with status 1, but its results
# are kept and the script continues.
cd "$(dirname "$0")/../.." || exit

if [ -n "$(git status --porcelain --untracked-files=no)" ]; then
    echo "commit your changes first: published results must come from a committed tree" >&2
    exit 1
fi
# Overwriting a tracked result file would mark all later runs as made with uncommitted changes.
new=$(mktemp -d) || exit

python -m bench run --systems kvnode,etcd,redis,zookeeper,cassandra --workload put,get --in-flight 1,16,128,1024 --value-bytes 100 --seconds 0.7 --warm 0.2 --rounds 5 --json "$new"/synced.json.gz
python -m bench run --systems kvnode,chain --workload put,get --in-flight 1 --value-bytes 100 --seconds 1 --warm 0.2 --rounds 7 --json "$new"/lone.json.gz
python -m bench run --workload a --in-flight 16,128 --value-bytes 100 --seconds 1 --warm 0.3 --rounds 5 --json "$new"/mixed.json.gz
python -m bench run --workload put-many,get-many --in-flight 16 --value-bytes 100 --seconds 2 --warm 0.3 --rounds 5 --json "$new"/many.json.gz
python -m bench start --json "$new"/start.json.gz
python -m bench failover --systems kvnode,etcd,redis,zookeeper,cassandra --rate 200 --seconds 20 --kill-after 5 --rounds 3 --json "$new"/failover.json.gz
python -m bench run --generator own --systems kvnode,etcd,redis --workload put,get --in-flight 128,1024 --value-bytes 100 --seconds 1.5 --warm 0.3 --rounds 3 --json "$new"/own.json.gz
python -m bench run --systems kvnode,kvnode-periodic,etcd,redis,cassandra --durability defaults --workload put,get --in-flight 128 --value-bytes 100 --seconds 1.5 --warm 0.3 --rounds 3 --json "$new"/defaults.json.gz
python -m bench growth --seconds 1.5 --warm 0.3 --rounds 3 --idle 3 --json "$new"/growth.json.gz
python -m bench scale --keys 100000,1000000 --rounds 5 --starts 1 --seconds 1.5 --json "$new"/scale.json.gz
python -m bench scale --keys 100000,10000000 --rounds 3 --starts 1 --seconds 1.5 --json "$new"/scale-10m.json.gz

mv "$new"/*.json.gz bench/results/ && rmdir "$new"
python -m bench page bench/results/{synced,failover,lone,mixed,many,own,defaults,growth,scale,scale-10m,start}.json.gz --plots synced-100B,failover,growth --to bench/results
