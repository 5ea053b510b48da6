# Shared by `run` and `soak`. A script defines a function part_NAME for each name in PARTS, then calls `run_parts`.
# Those in EXTRA_PARTS run only by name.
set -u
cd "$(dirname "$0")/.."
# A test that lacks a tool fails instead of skipping.
export MUSTER_REQUIRE_ALL=1
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 RUST_BACKTRACE=1
EXTRA_PARTS=()
passed=0
failed=0
logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT

# check NAME COMMAND...: runs the command and counts its result. Its output is left in $logs/last.
check() {
    local name=$1 start=$SECONDS
    shift
    printf '\n== %s: %s\n' "$name" "$*"
    # No pipe: it would wait for any process that the command leaves running.
    : >"$logs/last"
    "$@" >>"$logs/last" 2>&1 &
    local pid=$!
    tail -n +1 -s 0.1 --pid "$pid" -f "$logs/last" 2>/dev/null
    if wait "$pid"; then
        passed=$((passed + 1))
        printf -- '-- %s: passed in %d s\n' "$name" $((SECONDS - start))
    else
        failed=$((failed + 1))
        printf -- '-- %s: FAILED in %d s\n' "$name" $((SECONDS - start))
        {
            printf '\n== FAILED: %s: %s\n' "$name" "$*"
            grep -av '^ *\(Compiling\|Downloaded\|Checking\|Running\) ' "$logs/last" |
                grep -a -A 12 -m 5 'panicked\|replay\|^error\|FAILED' | cut -c 1-500 | head -n 60
        } >>"$logs/failures"
    fi
}

# install COMMAND:PACKAGE...: installs the Debian package of each command that is missing.
install() {
    local pair missing=()
    for pair; do
        command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
    done
    [ ${#missing[@]} -eq 0 ] && return
    export DEBIAN_FRONTEND=noninteractive
    apt-get update -qq && apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

# check_upgrade VERSION: upgrades a cluster from that release to the working tree.
check_upgrade() {
    MUSTER_UPGRADE_FROM=$1 check "rolling upgrade from $1" upgrade
    grep -ao 'upgrade passed: .*' "$logs/last" >"$logs/upgrade"
}

upgrade() {
    local node
    node=$(bash .ci/released node "$MUSTER_UPGRADE_FROM") || return 1
    MUSTER_RELEASED_NODE=$node cargo test --all-features --test processes -- --ignored --nocapture \
        --exact upgrade::a_cluster_is_upgraded_node_by_node
}

# Runs the named parts, or all of them, and repeats the failures at the end.
run_parts() {
    local part
    for part; do
        if [[ " ${PARTS[*]} ${EXTRA_PARTS[*]} " != *" $part "* ]]; then
            echo "unknown part '$part'; the parts are: ${PARTS[*]} ${EXTRA_PARTS[*]}" >&2
            exit 2
        fi
    done
    [ $# -eq 0 ] && set -- "${PARTS[@]}"
    for part; do
        "part_$part"
    done
    [ -e "$logs/failures" ] && cat "$logs/failures"
    printf '\n%d passed, %d failed\n' "$passed" "$failed"
    [ "$failed" -eq 0 ] || return 1
    # On its own, the upgrade test ends with its result.
    [ "$*" != upgrade ] || cat "$logs/upgrade"
}
