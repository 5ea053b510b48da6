mod faults;
mod golden;
mod model;

use std::time::Duration;

use self::model::Model;
use super::*;
use crate::types::Incarnation;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `script` on a new cluster, and lets it settle after each word: `-a` crashes a node, `~a` drains it, `+a` starts
/// it, `!a` starts it on the side that is cut off, `*ab` starts a second cluster there, `|ab` cuts nodes off, `/ab`
/// cuts a link, `|` heals, and a number waits for seconds.
fn after(names: &str, script: &str) -> Model {
    play(Model::new(names, true, 1), script)
}

fn play(mut model: Model, script: &str) -> Model {
    for word in script.split_whitespace() {
        let name = word.chars().last().unwrap();
        match word.split_at(1) {
            ("-", _) => model.crash(name),
            ("~", _) => model.drain(name),
            ("+", _) => model.start(name, false),
            ("!", _) => model.start(name, true),
            ("*", names) => model.found(names, true),
            ("|", names) => model.split(names),
            ("/", ends) => model.cut(ends.chars().next().unwrap(), name),
            _ => model.wait(SECOND * word.parse().unwrap()),
        }
        model.settle();
    }
    model
}

fn absent(model: &Model, name: char) -> String {
    model.stable(name).absent().map(|(peer, _)| peer.node.as_str()).collect()
}

#[test]
fn exactly_one_side_of_any_split_is_the_majority() {
    for nodes in 2..=5 {
        let names = &"abcde"[..nodes];
        let whole = after(names, "");
        for mask in 1..(1 << (nodes - 1)) {
            let side = |bit| -> String {
                names
                    .chars()
                    .enumerate()
                    .filter(|(at, _)| mask >> at & 1 == bit)
                    .map(|(_, name)| name)
                    .collect()
            };
            let winner = [side(0), side(1)].into_iter().max_by_key(|side| (side.len(), side.contains('a')));
            assert_eq!(Some(play(whole.clone(), &format!("|{}", side(1))).majority()), winner);
        }
    }
}

// Catches: a majority of the previous view instead of the voters.
#[test]
fn an_absent_node_keeps_its_vote_until_its_grace_period_ends() {
    assert_eq!(after("abcde", "-e -d -c").majority(), "");
    assert_eq!(after("abcde", "-e 25 -d 25 -c 25 -b").majority(), "a");
}

// Catches: news of a restart that makes a majority of half the remaining voters, before they have met the other half.
#[test]
fn a_node_that_regains_the_majority_trusts_a_restart_only_once_the_view_is_agreed() {
    let mut stable = after("abcde", "-b |cd").stable('a').clone();
    let absent: Vec<Peer> = stable.absent().map(|(peer, _)| peer.clone()).collect();
    let restarted =
        Peer::new(absent[0].node.clone(), Incarnation::new(absent[0].incarnation.get() + 1).unwrap());
    let mut seen = stable.seen.clone();
    for peer in [restarted, absent[1].clone()] {
        seen.view.insert(peer.clone());
        seen.members.insert(peer);
    }
    for is_agreed in [false, true] {
        stable.handle_observation(Observation { is_agreed, ..seen.clone() }, stable.now);
        assert!(stable.has_majority());
        assert_eq!(stable.with_fate(Fate::Ended).count(), usize::from(is_agreed));
    }
}

#[test]
fn the_voters_follow_the_majority_while_an_absent_node_is_still_awaited() {
    for script in ["-a +x -b", "-a +x ~b +y ~c", "-a ~c"] {
        let model = after("abc", script);
        let survivor = model.running()[0];
        assert_eq!(model.majority().len(), model.running().len(), "{script}");
        assert!(absent(&model, survivor).starts_with('a'), "{script}");
        assert_eq!(absent(&play(model, "25"), survivor), "", "{script}");
    }
}

#[test]
fn a_node_that_returns_adopts_the_voters_and_the_departures_of_the_majority() {
    for seconds in [0, 40] {
        let model = after("abc", &format!("|a {seconds} ~b +x ~c +y ~x +z |"));
        assert_eq!(model.majority(), "ayz");
        assert_eq!([absent(&model, 'a'), absent(&model, 'y')], ["", ""]);
    }
}

// Catches: a node that missed goodbyes within one term, and waits for their senders.
#[test]
fn a_node_that_returns_learns_of_the_goodbyes_that_it_has_missed() {
    let model = after("abcde", "|a ~b |");
    assert_eq!((model.majority(), absent(&model, 'a')), ("acde".into(), String::new()));
}

// Catches: an end of a broken link that stays a minority once the node between the ends has been replaced.
#[test]
fn the_voters_grow_beside_a_broken_link() {
    let model = after("abc", "~c /ab");
    assert_eq!(model.majority(), "a");
    assert_eq!(play(model, "+x").majority(), "ab");
}

#[test]
fn nodes_that_join_a_minority_count_only_after_a_minute_at_its_former_size() {
    assert_eq!(after("abc", "|a !x 600").majority(), "bc");
    assert_eq!(after("abc", "|a !x 600 !y 59").majority(), "bc");
    assert_eq!(after("abc", "|a ~a !x").majority(), "bc");
    let model = after("abc", "-b -c +x +y 60 ~a +z");
    assert_eq!(model.majority(), "xyz");
    assert!(model.stable('z').is_provisional());
    assert!(!play(model, "3600").stable('z').is_provisional());
}

// Catches: a healthy cluster that needs a majority of a younger one, of which it has met only a minority.
#[test]
fn the_majority_of_an_older_cluster_needs_none_of_a_younger_one() {
    // A wait after a crash begins a later term. In the last script, the minority arrives in two steps.
    let younger_minorities = ["*xy -x", "*wxy -w 25 -x", "*tuvwxy -t 25 -u -v -w", "*uvwxy -u -v -w |x"];
    for (seed, younger) in (1..=20).zip(younger_minorities.iter().cycle()) {
        for older in ["", "-a", "-a 25 +a"] {
            let script = format!("{older} {younger} |");
            let model = play(Model::new("abc", false, seed), &script);
            assert_eq!(model.majority().len(), model.running().len(), "seed {seed}: {script}");
            assert!(!model.stable('y').awaits_own_vote(), "seed {seed}: {script}");
        }
    }
}

// Catches: no recovery from the exception to rule 7, where the older cluster adopts the younger one's voters.
#[test]
fn an_older_cluster_that_needs_a_younger_ones_majority_recovers() {
    // The older cluster drops a voter once, and the younger one twice.
    let meeting = "-a 25 +a *tuvwxy -t 25 -u 25 -v -w |";
    for seed in 1..=5 {
        let waiting = play(Model::new("abc", false, seed), meeting);
        assert_eq!(waiting.majority(), "", "seed {seed}");
        assert_eq!(play(waiting, "+v +w").majority(), "abcvwxy", "seed {seed}");

        let continuing = play(Model::new("abc", true, seed), meeting);
        assert_eq!(play(continuing, "60").majority(), "abcxy", "seed {seed}");
    }
}

// Catches: a minority that becomes a majority together with a younger cluster, while its own majority may be running.
#[test]
fn the_minority_of_an_older_cluster_gains_nothing_from_a_younger_one() {
    assert_eq!(after("abc", "*xy -a -b |").majority(), "");
}

// Catches: a minority that has continued and passes for an older cluster, so that its majority comes to depend on it.
#[test]
fn a_minority_that_has_continued_adopts_the_voters_of_its_majority() {
    let mut model = after("abc", "|a 25");
    model.accept_loss('a');
    model.split("");
    model.cut('a', 'b');
    model.settle();
    assert_eq!(model.majority(), "bc");
}

// Catches: a minority that waits for the size which the cluster had only during a rollout.
#[test]
fn a_node_that_has_left_needs_no_replacement() {
    assert_eq!(after("abc", "+x -a -b +y ~c +z 60").majority(), "xyz");
    assert_eq!(after("abcde", "|de !x ~d !y ~e 600").majority(), "abc");
}

#[test]
fn a_minority_that_may_not_continue_waits_for_the_absent_names_or_the_operator() {
    let mut model = play(Model::new("abc", false, 1), "-b -c +x +y 7200");
    assert_eq!(model.majority(), "");
    assert_eq!(play(model.clone(), "+b +c").majority(), "abcxy");
    model.accept_loss('x');
    model.settle();
    assert_eq!((model.majority(), absent(&model, 'a')), ("axy".into(), String::new()));
    assert!(!model.stable('a').is_provisional());
}

// Catches: a node that has forgotten its part in the majority, and makes the minority another one.
#[test]
fn a_minority_counts_a_restart_only_once_the_other_absent_peers_have_been_away_for_an_hour() {
    assert_eq!(after("abc", "|a 25 -c !c 3574").majority(), "b");
    assert_eq!(after("abc", "-b -c +c 3600").majority(), "ac");
    assert_eq!(after("abc", "-b -c +c +b").majority(), "abc");
    assert_eq!(after("abcde", "-d -e +d -a").majority(), "bcd");
}

#[test]
fn a_restart_is_remembered_after_the_node_has_left_again() {
    let model = after("ab", "-b +b -b");
    let ended: Vec<u64> =
        model.stable('a').with_fate(Fate::Ended).map(|peer| peer.incarnation.get()).collect();
    assert_eq!(ended, [2]);
}
