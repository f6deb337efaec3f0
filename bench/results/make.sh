#!/usr/bin/env bash
# Repeats every measurement, and replaces the page, data and plots in this directory, and the figures in
# the project's README and the Redis recipes. It takes about 100 minutes, and needs an otherwise idle machine.
#
#     make.sh            measure the committed tree
#     make.sh STEP...    measure only these steps, and keep the other results on the page
#     make.sh --smoke    try the steps briefly, and write the page to a temporary directory
#
# If BASELINE names another checkout, the steps blocking, rates and web-calls compare with it. Use
# the last release: git worktree add OLD 9dce71d9 && (cd OLD && python3 dev.py setup)
#
# It needs the development environment and `pip install -e '.[peers,page]'`.
# Some steps also need root, etcd, Redis, Go, Node.js with npm, strace, or Java with Maven.
# Failed operations are reported on the page. If a step produces no result, nothing is replaced, and
# the next run on the same commit repeats only the missing steps.
set -u
trap 'exit 130' INT # An interrupted step must not start the next one.
cd "$(dirname "$0")/../.." || exit
unset PYTHONDONTWRITEBYTECODE
python=python
[[ -x .venv/bin/python ]] && python=$PWD/.venv/bin/python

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
    readme=(--readme README.md --recipes docs/redis/recipes.md)
else
    to=$(mktemp -d) || exit
    new=$to/new
    readme=()
fi
mkdir -p "$new" || exit

# Check the tools of the chosen steps, and build or download the rest, before anything is measured.
uses() {
    local name
    for name; do [[ $chosen == *" $name "* ]] && return; done
    return 1
}
tools=() checks=('import matplotlib')
uses blocking synced large own cas failover sick feed && tools+=(etcd) checks+=('import aetcd')
uses synced resp redis-clients shop cache && tools+=(redis-server redis-cli)
uses synced isolation resp redis-clients shop cache && checks+=('import redis')
uses isolation resp && tools+=(redis-benchmark redis-cli)
uses own && tools+=(go) checks+=('from bench.peers import own_etcd; own_etcd.built()')
uses redis-clients && tools+=(go node npm) checks+=('import django, flask_session')
uses job-libraries && tools+=(redis-server)
uses job-libraries job-backlogs &&
    checks+=('from bench.job_libraries.libraries import LIBRARIES as L; [L[n].install() for n in L]')
uses sick && tools+=(strace)
uses cassandra && tools+=(java) checks+=('from bench.peers import cassandra; cassandra.fetched()')
for tool in "${tools[@]}"; do
    type -P "$tool" >/dev/null || { echo "install $tool first" >&2 && exit 1; }
done
for check in "${checks[@]}"; do
    "$python" -c "$check" || exit
done

files=() missing=()
# step NAME ARGUMENT... -- ARGUMENT...: only --smoke uses the arguments after "--".
step() {
    local name=$1.json.gz began=$SECONDS words=() word
    if [[ $chosen != *" $1 "* ]]; then
        [[ -e bench/results/$name ]] && files+=("bench/results/$name")
        return
    fi
    shift
    for word in "$@"; do
        [[ $word == -- && ! $is_smoke ]] && break
        [[ $word == -- ]] || words+=("$word")
    done
    [[ -e $new/$name ]] || "$python" -m bench "${words[@]}" --json "$new/$name"
    [[ -e $new/$name ]] || missing+=("$name")
    files+=("$new/$name")
    echo "== $name took $((SECONDS - began)) s" >&2
}
load=(--workload put,get --value-bytes 100 --seconds 0.8 --warm 0.2)
short=(--seconds 0.1 --warm 0.05 --keys 1000 --rounds 1)

step blocking blocking --baseline "${BASELINE:-.}" -- --processes 1,2 --keys 20 --seconds 0.05 --rounds 1
step synced run "${load[@]}" --systems kvnode,etcd,redis,chain --in-flight 1,128 --rounds 7 -- "${short[@]}"
step large run "${load[@]}" --systems kvnode,etcd --value-bytes 10000,100000,500000 --in-flight 16 --seconds 1.5 --warm 0.3 --rounds 5 -- "${short[@]}" --keys 20
step cassandra run "${load[@]}" --systems kvnode,cassandra --in-flight 1,128 --seconds 1.5 --warm 0.5 --rounds 5 -- "${short[@]}" --warm 0
step own run "${load[@]}" --generator own --systems kvnode,etcd --workload put --in-flight 1,16,1024 --seconds 2 --rounds 7 -- "${short[@]}"
step cas cas --systems kvnode,etcd --seconds 0.8 --rounds 7 -- --seconds 0.1 --warm 0 --rounds 1
step isolation isolation --seconds 1 --rounds 7 -- --seconds 0.1 --rounds 1
step resp resp --seconds 0.6 -- --seconds 0.05 --rounds 1
step redis-clients redis-clients --pause-ms 400 --timeout-s 10 -- --clients redis-py --failures 1 --down-s 0 --pause-ms 10
step job-libraries job-libraries --socket-timeout-s 60 -- --jobs 20 --libraries huey --quiet-s 5
step job-backlogs job-backlogs -- --sizes 20
step job-recovery job-recovery -- --tasks 5
step single single --rounds 3 -- --keys 20 --rounds 1
step web-calls web-calls --baseline "${BASELINE-}" -- --callers 4 --keys 8 --seconds 0.01 --rounds 1
step rates rates "${BASELINE:-.}" -- --only put-1,scan-1 --seconds 0.05 --rounds 1
step shop shop -- --callers 4 --processes 2 --seconds 1 --faults none kill
step many run "${load[@]}" --workload put-many,get-many --in-flight 1 -- "${short[@]}"
step failover failover --systems kvnode,etcd --rate 200 --seconds 10 --kill-after 2 --rounds 3 -- --seconds 2 --kill-after 1 --rounds 1
step sick sick --systems kvnode,etcd -- --only frozen --seconds 0.5
step busy-key overload busy-key --seconds 10 --rounds 5 -- --callers 4 --seconds 0.2 --rounds 1
step scale-out scale-out --seconds 2.5 -- --sizes 6 --seconds 0.3 --rounds 1
step saturation saturation --seconds 4 --rounds 3 -- --sizes 6 --seconds 0.3 --rounds 1
step bulk bulk join refill --keys 200000 --rate 200 -- --keys 1000
step space space -- --megabytes 20
step scale scale --starts 0 --seconds 1 --rounds 3 -- --keys 1000,50000 --seconds 0.1 --rounds 1
step regions regions --seconds 3 --rounds 7 -- --keys 100 --seconds 0.1 --rounds 1
step feed feed --systems kvnode,etcd -- --keys 1000 --seconds 0.1 --rounds 1
step cache cache --keys 6000 --resident 300 --requests 6000 -- --keys 600 --requests 600 --seconds 1
step removals removals -- --members 100 --only "DEL hash"
step tables tables -- --records 100 --rounds 1
step every-call every-call -- --members 13 --only ZADD --rounds 1
step start start --rounds 3 -- --rounds 1
step idle idle --idle 15 -- --sizes 3 --idle 0.1 --losses 1

if ((${#missing[@]})); then
    echo "nothing was replaced, because these results are missing: ${missing[*]}" >&2
    exit 1
fi
"$python" -m bench page "${files[@]}" --plots failover "${readme[@]}" --to "$new" >/dev/null || exit
(($#)) || rm -f "$to"/*.json.gz "$to"/*.svg
mv "$new"/* "$to" && rmdir "$new" && echo "wrote $to/README.md in $SECONDS s"
