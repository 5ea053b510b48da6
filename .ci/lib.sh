# Shared by `run` and `soak`. A script defines a function part_NAME for each name in PARTS, then calls `run_parts`.
# Those in EXTRA_PARTS run only by name, and those in BACKGROUND_PARTS beside the later ones, on idle cores.
set -u
cd "$(dirname "$0")/.."
# A test that lacks a tool fails instead of skipping.
export MUSTER_REQUIRE_ALL=1
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 RUST_BACKTRACE=1
# The Cargo profile of the tests. `test` reuses the build of `cargo test --all-features`.
export CI_PROFILE=${CI_PROFILE:-ci}
EXTRA_PARTS=()
BACKGROUND_PARTS=()
logs=$(mktemp -d)
last=$logs/last
lanes=()
trap 'for lane in "${lanes[@]}"; do kill -- "-$lane" 2>/dev/null; done; rm -rf "$logs"' EXIT

# check NAME COMMAND...: runs the command and records its result and times. Its output is left in the file $last.
check() {
    local name=$1 start=$SECONDS result=passed TIMEFORMAT='%0U %0S' user system
    shift
    printf '\n== %s: %s\n' "$name" "$*"
    # No pipe: it would wait for any process that the command leaves running.
    : >"$last"
    { time "$@" >>"$last" 2>&1; } 2>"$last.cpu" &
    local pid=$!
    tail -n +1 -s 0.1 --pid "$pid" -f "$last" 2>/dev/null
    if ! wait "$pid"; then
        result=FAILED
        {
            printf '\n== FAILED: %s: %s\n' "$name" "$*"
            grep -av '^ *\(Compiling\|Downloaded\|Checking\|Running\) ' "$last" |
                grep -a -A 12 -m 5 'panicked\|replay\|^error\|FAILED' | cut -c 1-500 | head -n 60
        } >>"$logs/failures"
    fi
    read -r user system <"$last.cpu"
    printf -- '-- %s: %s in %d s\n' "$name" "$result" $((SECONDS - start))
    printf '%-6s %7d %7d  %s\n' "$result" $((SECONDS - start)) $((user + system)) "$name" >>"$logs/results"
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

# cargo_in PROFILE COMMAND ARGUMENT...: runs Cargo with every feature, so that one build serves all parts.
cargo_in() {
    if [ "$1" = ci ]; then
        local -x RUSTC_WORKSPACE_WRAPPER=$PWD/.ci/rustc
    fi
    cargo "$2" --profile "$1" --all-features "${@:3}"
}

ci_cargo() {
    cargo_in "$CI_PROFILE" "$@"
}

# Starts the parts at the lowest priority, one after another.
start_lane() {
    [ $# -gt 0 ] || return 0
    # A process group of its own lets the trap above end it.
    set -m
    (
        set +m
        renice -n 19 -p "$BASHPID"
        last=$logs/last-${#lanes[@]}
        for part; do
            "part_$part"
        done
    ) </dev/null >"$logs/lane-${#lanes[@]}" 2>&1 &
    lanes+=($!)
    set +m
}

# Prints the output of each lane until it ends.
finish_lanes() {
    local index
    for index in "${!lanes[@]}"; do
        tail -n +2 -s 0.1 --pid "${lanes[index]}" -f "$logs/lane-$index" 2>/dev/null
        wait "${lanes[index]}" || echo "FAILED       0       0  background parts" >>"$logs/results"
    done
    lanes=()
}

# Runs the named parts, or all of them. Ends with the failures, each step's times and the counts.
run_parts() {
    local part passed failed lane=()
    for part; do
        if [[ " ${PARTS[*]} ${EXTRA_PARTS[*]} " != *" $part "* ]]; then
            echo "unknown part '$part'; the parts are: ${PARTS[*]} ${EXTRA_PARTS[*]}" >&2
            exit 2
        fi
    done
    [ $# -eq 0 ] && set -- "${PARTS[@]}"
    for part; do
        if [[ " ${BACKGROUND_PARTS[*]} " == *" $part "* ]]; then
            lane+=("$part")
            continue
        fi
        start_lane "${lane[@]}"
        lane=()
        "part_$part"
    done
    start_lane "${lane[@]}"
    finish_lanes
    [ -e "$logs/failures" ] && cat "$logs/failures"
    printf '\nresult  wall s   CPU s  step\n'
    cat "$logs/results"
    awk -v wall=$SECONDS '{ cpu += $3 } END { printf "%-6s %7d %7d  in all\n", "", wall, cpu }' "$logs/results"
    passed=$(grep -c '^passed' "$logs/results")
    failed=$(grep -c '^FAILED' "$logs/results")
    printf '\n%d passed, %d failed\n' "$passed" "$failed"
    [ "$failed" -eq 0 ] || return 1
    # On their own, the parts `upgrade` and `fleet` end with their results.
    [ ! -e "$logs/result-of-$*" ] || cat "$logs/result-of-$*"
}
