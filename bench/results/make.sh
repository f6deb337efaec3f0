#!/usr/bin/env bash
# Repeats every measurement, and replaces the page, data and plots in this directory. It takes about
# 18 minutes, and needs an otherwise idle machine.
#
#     make.sh            measure the committed tree
#     make.sh STEP...    measure only these steps, and keep the other results on the page
#     make.sh --smoke    try the steps briefly, and write the page to a temporary directory
#
# It needs etcd, Redis, Go, Java and Maven (see bench/README.md), and
# `pip install -e '.[peers,page]'`.
# Failed operations are reported on the page. If a step produces no result, nothing is replaced, and
# the next run on the same commit repeats only the missing steps.
set -u
cd "$(dirname "$0")/../.." || exit
unset PYTHONDONTWRITEBYTECODE
python=python
[[ -x .venv/bin/python ]] && python=.venv/bin/python

is_smoke=
[[ ${1-} == --smoke ]] && is_smoke=1 && shift
steps=" $(sed -n 's/^step \([^ ]*\) .*/\1/p' bench/results/make.sh | tr '\n' ' ')"
for name; do
    if [[ $steps != *" $name "* ]]; then
        echo "usage: $0 [--smoke] [STEP...], where the steps are:$steps" >&2
        exit 2
    fi
done
chosen=" ${*:-$steps} "

if [[ ! $is_smoke ]]; then
    if [[ -n $(git status --porcelain --untracked-files=no) ]]; then
        echo "commit your changes first: published results must come from a committed tree" >&2
        exit 1
    fi
    # Overwriting a tracked result file would mark all later steps as made with uncommitted changes.
    new=$(git rev-parse --git-path "bench-results-$(git rev-parse HEAD)")
    to=bench/results
    short=() short_failover=() once=() few_keys=() short_cas=() short_resp=()
else
    to=$(mktemp -d) || exit
    new=$to/new
    once=(--rounds 1) few_keys=(--keys 20)
    short=(--seconds 0.1 --warm 0.05 --keys 1000 "${once[@]}")
    short_failover=(--seconds 2 --kill-after 1 "${once[@]}")
    short_cas=(--seconds 0.1 --warm 0 "${once[@]}")
    short_resp=(--seconds 0.05 "${once[@]}")
fi
mkdir -p "$new" || exit

# Check for missing tools, and build etcd's benchmark, before any time is spent on measuring.
type -P etcd redis-server redis-cli redis-benchmark >/dev/null || {
    echo "install etcd-server, redis-server and redis-tools first" >&2
    exit 1
}
"$python" -c 'import aetcd, matplotlib, redis, bench.peers.own_etcd as tool; tool.built()' || exit
if [[ $chosen == *" cas-cassandra "* ]]; then
    "$python" -c 'import bench.peers.cassandra as store; store.fetched()' || exit
fi

files=() missing=()
step() {
    local name=$1.json.gz began=$SECONDS
    if [[ $chosen != *" $1 "* ]]; then
        [[ -e bench/results/$name ]] && files+=("bench/results/$name")
        return
    fi
    shift
    [[ -e $new/$name ]] || "$python" -m bench "$@" --json "$new/$name"
    [[ -e $new/$name ]] || missing+=("$name")
    files+=("$new/$name")
    echo "== $name took $((SECONDS - began)) s" >&2
}
run=(run --value-bytes 100 --seconds 1 --warm 0.2)

step synced "${run[@]}" --systems kvnode,etcd,redis --workload put,get --in-flight 1,16,128,1024 --rounds 3 "${short[@]}"
step own "${run[@]}" --generator own --systems kvnode,etcd,redis --workload put,get --in-flight 16,1024 --seconds 1.5 --rounds 5 "${short[@]}"
step own-single "${run[@]}" --generator own --systems kvnode,etcd --workload put,get --in-flight 1 --seconds 0.6 --rounds 5 "${short[@]}"
step chain "${run[@]}" --systems kvnode,etcd,chain --workload put,get --in-flight 1 --seconds 0.6 --rounds 5 "${short[@]}"
step single single "${few_keys[@]}" "${once[@]}"
step cas cas --systems kvnode,etcd "${short_cas[@]}"
step cas-cassandra cas --systems kvnode,cassandra --seconds 3 "${short_cas[@]}"
step resp resp "${short_resp[@]}"
step many "${run[@]}" --workload put-many,get-many --in-flight 1 --rounds 5 "${short[@]}"
step failover failover --systems kvnode,etcd,redis --rate 200 --seconds 14 --kill-after 2 --rounds 3 "${short_failover[@]}"
step regions regions "${short_resp[@]}" "${few_keys[@]}"
step start start --rounds 3 "${once[@]}"

if ((${#missing[@]})); then
    echo "nothing was replaced, because these results are missing: ${missing[*]}" >&2
    exit 1
fi
"$python" -m bench page "${files[@]}" --plots synced-100B,failover --to "$new" >/dev/null || exit
(($#)) || rm -f "$to"/*.json.gz "$to"/*.svg
mv "$new"/* "$to" && rmdir "$new" && echo "wrote $to/README.md in $SECONDS s"
