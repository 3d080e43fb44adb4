//! The life of a group, one event at a time.

use std::time::Duration;

use futures::future::join_all;
use locks::limits::MAX_VALUE;
use locks::{Behavior, Command, Content, Outcome, SessionConfig, SessionId, Verb, VoterRole};
use tokio::time::{Instant, sleep, timeout};

use super::disk::MemoryDisk;
use super::world::World;
use super::{claim, content, eventually, get, put, seconds, write};
use crate::Consistency::{Linearizable, Stale};
use crate::identity::Seat;
use crate::store::Meta;
use crate::{Error, Group, NodeId, Record, RecoveryOptions, Trouble};

/// Returns a mesh whose group has the key `k`, and the voters with the leader first.
async fn formed(size: usize, voters: usize) -> (World, Vec<usize>) {
    let world = World::new(0, size).await;
    put(&world.group(0), "k", 1).await.unwrap();
    let voters = world.voters(0, voters).await;
    (world, voters)
}

fn spare(voters: &[usize]) -> usize {
    (0..).find(|node| !voters.contains(node)).unwrap()
}

async fn acquire(group: &Group, holder: u8) -> Result<Outcome, Error> {
    group.apply(claim("a", SessionId([holder; 16]), seconds(90)).0).await
}

#[tokio::test(start_paused = true)]
async fn reading_forms_no_group_and_a_watcher_wakes_at_the_first_write() {
    let world = World::new(0, 4).await;
    let reader = world.group(3);
    let mut changes = reader.watch();
    assert_eq!(get(&reader, Linearizable, "k").await, Ok(None));
    assert_eq!(reader.status().await.unwrap().generation, 0);
    let calls = world.lock().calls;
    sleep(seconds(600)).await;
    assert_eq!(world.lock().calls, calls);
    assert!(world.lock().nodes.iter().all(|node| node.disk.is_empty()));

    put(&world.group(0), "k", 1).await.unwrap();
    while get(&reader, Stale, "k").await != Ok(Some(1)) {
        timeout(seconds(5), changes.changed()).await.unwrap().unwrap();
    }
}

/// The holder of a short lease gives each renewal only a second.
#[tokio::test(start_paused = true)]
async fn a_node_without_a_vote_finds_the_next_leader_with_impatient_requests() {
    let (world, voters) = formed(4, 3).await;
    let group = world.group(spare(&voters));
    let (command, lease) = claim("a", SessionId([1; 16]), seconds(90));
    group.apply(command).await.unwrap();
    world.isolate(&voters[..1]);
    let began = Instant::now();
    while timeout(seconds(1), group.renew(&lease)).await != Ok(Ok(true)) {
        assert!(began.elapsed() < seconds(6), "the node still asks the former leader");
    }
}

#[tokio::test(start_paused = true)]
async fn a_side_that_admits_nodes_cannot_form_a_second_group() {
    let world = World::new(0, 3).await;
    world.isolate(&[2]);
    for _ in 0..4 {
        world.add(2).await;
    }
    put(&world.group(0), "k", 1).await.unwrap();
    let error = put(&world.group(2), "k", 2).await.unwrap_err();
    assert!(error.to_string().contains("missing: n0, n1;") && !error.may_have_happened(), "{error}");
    assert!(get(&world.group(6), Linearizable, "k").await.is_err());
    world.isolate(&[]);
    assert_eq!(get(&world.group(6), Linearizable, "k").await, Ok(Some(1)));
    world.voters(6, 5).await;
}

#[tokio::test(start_paused = true)]
async fn a_founder_without_entries_moves_on_when_the_oldest_members_change_and_keeps_its_vote() {
    let world = World::new(0, 3).await;
    let group = world.group(0);
    let oldest = [0, 1, 2].map(NodeId);
    group.0.on_found(&oldest, Some(Record::first(&oldest))).await.unwrap();
    let vote = openraft::Vote::new(7, Seat::new(NodeId(1)));
    group.0.voter().unwrap().storage.store.set(Meta::Vote, vote).await.unwrap();
    sleep(seconds(10)).await;
    assert_eq!(get(&group, Linearizable, "k").await, Ok(None));
    assert_eq!(group.0.record(), None);
    world.remove(1, 0);
    world.remove(2, 0);
    put(&group, "k", 1).await.unwrap();
    assert!(group.0.report().await.unwrap().log.unwrap().1.leader_id.term > 7);
    assert_eq!(world.lock().groups.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn two_groups_are_detected_and_a_recovery_leaves_one() {
    let world = World::new(0, 3).await;
    world.isolate(&[2]);
    put(&world.group(0), "k", 1).await.unwrap();
    // Only an operator who removes running nodes can cause this.
    world.remove(0, 2);
    world.remove(1, 2);
    put(&world.group(2), "k", 2).await.unwrap();
    let rival = world.group(2).0.record().unwrap();
    world.group(0).learn(rival);
    let group = world.group(0);
    assert!(put(&group, "k", 3).await.unwrap_err().to_string().contains("2 groups"));
    assert!(matches!(group.troubles().await[..], [Trouble::Split(_)]));
    assert_eq!(group.recover(RecoveryOptions::default()).await.unwrap().generation, 2);
    assert_eq!(get(&group, Linearizable, "k").await, Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_group_that_its_founders_form_again_is_detected() {
    let world = World::new(0, 3).await;
    world.isolate(&[2]);
    put(&world.group(0), "k", 1).await.unwrap();
    assert_eq!(get(&world.group(0), Linearizable, "k").await, Ok(Some(1)));
    world.crash(1);
    world.lock().nodes[1].disk = MemoryDisk::default();
    world.lock().nodes[1].rows.clear();
    world.isolate(&[0]);
    world.start(1).await;
    put(&world.group(2), "k", 2).await.unwrap();
    sleep(seconds(5)).await;
    world.isolate(&[]);
    let group = world.group(0);
    let is_split = async || matches!(group.troubles().await[..], [Trouble::Split(_)]).then_some(());
    eventually("the first group's voter reports it", seconds(10), is_split).await;
    sleep(seconds(5)).await;
    assert!(put(&world.group(2), "k", 3).await.unwrap_err().to_string().contains("2 groups"));
    assert_eq!(group.recover(RecoveryOptions::default()).await.unwrap().generation, 2);
    world.voters(0, 3).await;
    put(&group, "k", 4).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_restart_in_turn_pass_the_vote_back_and_forth() {
    let (world, voters) = formed(2, 1).await;
    let [first, second] = [voters[0], spare(&voters)];
    for (stopping, staying) in [(first, second), (second, first)] {
        sleep(seconds(5)).await;
        assert!(world.group(stopping).dismiss(&[NodeId(stopping as u64)]).await);
        // The new leader has then heard of the dismissal too.
        assert!(world.group(staying).dismiss(&[NodeId(stopping as u64)]).await);
        world.crash(stopping);
        assert_eq!(world.voters(staying, 1).await, [staying]);
        world.start(stopping).await;
    }
}

#[tokio::test(start_paused = true)]
async fn two_voters_that_stop_together_leave_the_third_a_majority() {
    for last in 0..3 {
        let (world, mut voters) = formed(3, 3).await;
        let staying = voters.remove(last);
        let nodes: Vec<_> = voters.iter().map(|node| NodeId(*node as u64)).collect();
        assert!(world.group(voters[0]).dismiss(&nodes).await);
        // The processes take a while to end.
        sleep(seconds(5)).await;
        for node in voters {
            world.crash(node);
        }
        assert_eq!(world.voters(staying, 1).await, [staying]);
        put(&world.group(staying), "k", 2).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn dismissed_voters_vote_again_as_soon_as_they_return() {
    let (world, voters) = formed(3, 3).await;
    let [staying, rebooted, cut_off] = voters[..] else { unreachable!() };
    world.isolate(&[cut_off]);
    assert!(world.group(rebooted).dismiss(&[cut_off, rebooted].map(|node| NodeId(node as u64))).await);
    world.crash(rebooted);
    world.start(rebooted).await;
    world.isolate(&[]);
    world.voters(staying, 3).await;
}

#[tokio::test(start_paused = true)]
async fn an_only_voter_on_an_old_disk_image_asks_for_a_recovery() {
    for (is_image_of_three_voters, loses_learner) in [(true, false), (false, false), (false, true)] {
        let (world, voters) = formed(3, 3).await;
        let [only, learner, gone] = voters[..] else { unreachable!() };
        let disk = world.lock().nodes[only].disk.clone();
        let take_image = || {
            let image = disk.crash(100);
            disk.set_broken(false);
            image
        };
        let early = is_image_of_three_voters.then(take_image);
        assert!(world.group(only).dismiss(&[NodeId(gone as u64)]).await);
        world.remove(gone, only);
        world.crash(gone);
        sleep(seconds(10)).await;
        let image = early.unwrap_or_else(take_image);
        put(&world.group(only), "k", 2).await.unwrap();
        sleep(seconds(5)).await;
        world.crash(only);
        world.lock().nodes[only].disk = image;
        world.start(only).await;
        sleep(seconds(15)).await;
        let cause = format!("the log of n{only} has lost entries");
        let troubles = world.group(only).troubles().await;
        assert!(matches!(&troubles[..], [Trouble::NoMajority(text)] if text.contains(&cause)), "{troubles:?}");
        let group = world.group(if loses_learner { only } else { learner });
        if loses_learner {
            world.crash(learner);
            assert!(group.recover(RecoveryOptions::default()).await.unwrap_err().to_string().contains("--accept-loss"));
        }
        let problem = group.status().await.unwrap().problem.unwrap();
        assert!(problem.contains(&cause) && problem.ends_with("run `shoal lock recover`"), "{problem}");
        group.recover(RecoveryOptions { accept_loss: loses_learner, ..RecoveryOptions::default() }).await.unwrap();
        assert_eq!(get(&group, Linearizable, "k").await == Ok(Some(2)), !loses_learner);
    }
}

#[tokio::test(start_paused = true)]
async fn the_group_grows_over_sites_and_shrinks_when_voters_leave() {
    let (world, _) = formed(1, 1).await;
    for (site, count) in [("a", 1), ("a", 3), ("a", 3), ("a", 5), ("b", 5)] {
        let node = world.add(0).await;
        world.lock().nodes[node].site = site;
        sleep(seconds(5)).await;
        world.voters(0, count).await;
    }
    assert!(world.voters(0, 5).await.contains(&5));
    let mut members: Vec<_> = (0..6).collect();
    let mut count = 5;
    for next in [5, 3, 3, 1, 1] {
        let leader = world.voters(members[0], count).await[0];
        // In an eviction, another member asks.
        let asking = if count == 3 { members[members.len() - 1] } else { leader };
        assert!(world.group(asking).dismiss(&[NodeId(leader as u64)]).await);
        members.retain(|node| *node != leader);
        world.remove(leader, members[0]);
        world.crash(leader);
        count = next;
    }
    world.voters(members[0], 1).await;
    assert_eq!(get(&world.group(members[0]), Linearizable, "k").await, Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_voter_is_replaced_after_minutes_and_retires_when_it_returns() {
    let (world, voters) = formed(4, 3).await;
    let leader = world.group(voters[0]);
    world.crash(voters[1]);
    sleep(seconds(100)).await;
    assert!(leader.status().await.unwrap().voters.iter().any(|voter| voter.role == VoterRole::Missing));
    assert!(matches!(leader.troubles().await[..], [Trouble::VoterMissing(_)]));
    assert!(world.voters(voters[0], 3).await.contains(&spare(&voters)));
    assert_eq!(leader.troubles().await, []);
    put(&leader, "k", 2).await.unwrap();
    world.start(voters[1]).await;
    assert_eq!(get(&world.group(voters[1]), Linearizable, "k").await, Ok(Some(2)));
    eventually("it retires", seconds(5), async || world.group(voters[1]).0.voter().is_none().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_lost_its_disk_votes_only_after_it_has_a_new_copy() {
    let (world, voters) = formed(3, 3).await;
    let [leader, forgetful, behind] = voters[..] else { unreachable!() };
    world.isolate(&[behind]);
    put(&world.group(leader), "k", 2).await.unwrap();
    world.crash(forgetful);
    world.lock().nodes[forgetful].disk = MemoryDisk::default();
    world.isolate(&[leader]);
    world.start(forgetful).await;
    sleep(seconds(15)).await;
    assert!(get(&world.group(behind), Linearizable, "k").await.is_err());
    world.isolate(&[]);
    world.voters(behind, 3).await;
    world.crash(leader);
    assert_eq!(get(&world.group(forgetful), Linearizable, "k").await, Ok(Some(2)));
}

#[tokio::test(start_paused = true)]
async fn a_voter_whose_disk_was_rolled_back_gives_up_its_seat() {
    let (world, voters) = formed(3, 3).await;
    let [leader, forgetful, _] = voters[..] else { unreachable!() };
    let seat = || world.group(forgetful).0.voter().map(|voter| voter.seat);
    let former = seat().unwrap();
    let disk = world.lock().nodes[forgetful].disk.clone();
    let image = disk.crash(100);
    disk.set_broken(false);
    put(&world.group(leader), "k", 2).await.unwrap();
    sleep(seconds(2)).await;
    world.crash(forgetful);
    world.lock().nodes[forgetful].disk = image;
    world.start(forgetful).await;
    eventually("it has a new seat", seconds(30), async || seat().filter(|seat| *seat != former)).await;
    world.voters(leader, 3).await;
    world.crash(leader);
    assert_eq!(get(&world.group(forgetful), Linearizable, "k").await, Ok(Some(2)));
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_does_not_go_back_after_a_crash() {
    let (world, voters) = formed(3, 3).await;
    put(&world.group(voters[0]), "k", 2).await.unwrap();
    world.crash(voters[0]);
    world.isolate(&voters[..1]);
    world.start(voters[0]).await;
    assert_eq!(get(&world.group(voters[0]), Stale, "k").await, Ok(Some(2)));
}

#[tokio::test(start_paused = true)]
async fn a_failing_disk_is_reported_until_it_works_again() {
    let (world, voters) = formed(3, 3).await;
    let group = world.group(voters[0]);
    world.lock().nodes[voters[0]].disk.set_broken(true);
    put(&group, "k", 2).await.unwrap();
    assert!(matches!(&group.troubles().await[..], [Trouble::Disk(error)] if error.contains("broken")));
    world.lock().nodes[voters[0]].disk.set_broken(false);
    world.voters(voters[0], 3).await;
    assert_eq!(group.troubles().await, []);
}

#[tokio::test(start_paused = true)]
async fn a_returning_voter_causes_no_election_and_a_write_outlasts_one() {
    let (world, voters) = formed(3, 3).await;
    let term = async || world.group(voters[0]).0.report().await.unwrap().log.unwrap().1.leader_id;
    let before = term().await;
    world.isolate(&voters[1..2]);
    sleep(seconds(30)).await;
    world.isolate(&[]);
    sleep(seconds(10)).await;
    assert_eq!(term().await, before);
    world.crash(voters[0]);
    put(&world.group(voters[1]), "k", 2).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_outlast_several_failed_elections_while_a_majority_answers() {
    let world = World::new(0, 4).await;
    let group = world.group(3);
    let heal = async || {
        sleep(seconds(7)).await;
        world.lock().broken_links.clear();
    };
    world.lock().broken_links = [(0, 1), (0, 2), (1, 2)].into();
    tokio::join!(put(&group, "k", 1), heal()).0.unwrap();

    let voters = world.voters(3, 3).await;
    world.crash(voters[0]);
    world.lock().broken_links.insert((voters[1], voters[2]));
    let (written, read, ()) = tokio::join!(put(&group, "other", 2), get(&group, Linearizable, "k"), heal());
    assert_eq!((written, read), (Ok(Outcome::Done(true)), Ok(Some(1))));
}

#[tokio::test(start_paused = true)]
async fn one_broken_link_to_the_leader_delays_no_renewal_and_causes_no_trouble() {
    let (world, voters) = formed(4, 3).await;
    let lease = claim("a", SessionId([1; 16]), seconds(90)).1;
    for node in [voters[1], spare(&voters)] {
        let group = world.group(node);
        acquire(&group, 1).await.unwrap();
        world.lock().broken_links = [(node, voters[0])].into();
        for _ in 0..30 {
            assert_eq!(timeout(seconds(1), group.renew(&lease)).await, Ok(Ok(true)));
            sleep(seconds(1)).await;
        }
        put(&group, "k", 2).await.unwrap();
        assert_eq!(get(&group, Linearizable, "k").await, Ok(Some(2)));
        for other in 0..4 {
            assert_eq!(world.group(other).troubles().await, []);
            assert_eq!(world.voters(other, 3).await[0], voters[0]);
        }
    }
    world.lock().broken_links.clear();
    world.crash(voters[2]);
    put(&world.group(spare(&voters)), "k", 3).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_that_misses_its_first_invitation_votes_within_seconds() {
    let (world, _) = formed(2, 1).await;
    world.lock().broken_links = [(0, 2), (1, 2)].into();
    world.add(0).await;
    sleep(seconds(4)).await;
    world.lock().broken_links.clear();
    world.voters(0, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_writes_delays_no_renewal_and_does_not_pile_up_at_the_leader() {
    let (world, voters) = formed(3, 3).await;
    let group = world.group(voters[0]);
    acquire(&group, 1).await.unwrap();
    let slots = &group.0.forwarded_writes;
    let flood = slots.acquire_many(slots.available_permits().try_into().unwrap()).await.unwrap();
    assert_eq!(group.renew(&claim("a", SessionId([1; 16]), seconds(90)).1).await, Ok(true));
    drop(flood);

    let end = async || group.0.report().await.unwrap().log.unwrap().1.index;
    let before = end().await;
    world.isolate(&voters[..1]);
    drop(timeout(seconds(3), join_all((0..100).map(|value| put(&group, "k", value)))).await);
    assert_eq!(end().await - before, crate::voter::WRITES_MAX as u64);
}

#[tokio::test(start_paused = true)]
async fn a_lock_delay_outlasts_a_change_of_leader() {
    let (world, voters) = formed(3, 3).await;
    let group = world.group(voters[1]);
    let [first, second] = [1, 2].map(|id| SessionId([id; 16]));
    for (id, ttl) in [(first, Some(seconds(10))), (second, None)] {
        let config = SessionConfig {
            name: String::new(),
            node: String::new(),
            behavior: Behavior::Release,
            ttl,
            ttl_text: String::new(),
            lock_delay: seconds(15),
            node_checks: Vec::new(),
            service_checks: Vec::new(),
        };
        group.apply(Command::CreateSession { id, config }).await.unwrap();
    }
    let began = Instant::now();
    let lock =
        async |id| (group.apply(write("l", Verb::Lock(content(1), id))).await == Ok(Outcome::Done(true))).then_some(());
    lock(first).await.unwrap();
    sleep(seconds(25)).await;
    assert_eq!(group.renew(&locks::Lease::Session(first)).await, Ok(false));
    world.crash(voters[0]);
    eventually("the delay ends", seconds(25), async || lock(second).await).await;
    assert!(began.elapsed() >= seconds(35));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_vote_follows_large_values_with_few_calls() {
    let (world, voters) = formed(4, 3).await;
    let writer = world.group(voters[0]);
    writer.apply(write("large", Verb::Set(Content { value: vec![7; MAX_VALUE], flags: 0 }))).await.unwrap();
    for value in 0..45 {
        put(&writer, "k", value).await.unwrap();
    }
    let reader = world.group(spare(&voters));
    let calls = world.lock().calls;
    let reads = join_all((0..1_000).map(|_| get(&reader, Linearizable, "large"))).await;
    assert!(reads.iter().all(|read| *read == Ok(Some(7))));
    assert!(world.lock().calls < calls + 50);
    world.crash(voters[0]);
    assert_eq!(get(&reader, Linearizable, "k").await, Ok(Some(44)));
    world.remove(voters[0], voters[1]);
    sleep(seconds(10)).await;
    assert!(world.voters(voters[1], 3).await.contains(&spare(&voters)));
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_only_stale_reads_work_until_the_recovery() {
    let (world, voters) = formed(4, 3).await;
    let group = world.group(spare(&voters));
    let Ok(Outcome::Acquired { token }) = acquire(&group, 1).await else { panic!("the lock is free") };
    assert!(matches!(group.recover(RecoveryOptions::default()).await, Err(Error::Refused(_))));
    sleep(seconds(2)).await;
    voters.iter().for_each(|voter| world.crash(*voter));
    let refusal = group.recover(RecoveryOptions::default()).await.unwrap_err();
    assert!(refusal.to_string().contains("--accept-loss"), "{refusal}");
    world.start(voters[2]).await;
    let began = Instant::now();
    let error = put(&group, "k", 2).await.unwrap_err().to_string();
    assert!(began.elapsed() <= Duration::from_millis(5_100));
    let missing = format!("missing: n{}, n{};", voters[0].min(voters[1]), voters[0].max(voters[1]));
    assert!(error.contains(&missing) && error.contains("shoal lock recover"), "{error}");
    assert_eq!(get(&group, Stale, "k").await, Ok(Some(1)));
    sleep(seconds(5)).await;
    assert!(matches!(world.group(voters[2]).troubles().await[..], [Trouble::NoMajority(_)]));

    let recovered = group.recover(RecoveryOptions::default()).await.unwrap();
    let began = Instant::now();
    assert_eq!((recovered.keys, recovered.ended, recovered.fence_seconds, recovered.lost.len()), (1, 1, 90, 2));
    put(&group, "k", 3).await.unwrap();
    assert_eq!(group.renew(&claim("a", SessionId([1; 16]), seconds(90)).1).await, Ok(false));
    assert_eq!(acquire(&group, 2).await, Err(Error::Fenced { seconds: 90 }));
    for voter in &voters[..2] {
        world.start(*voter).await;
    }
    sleep(seconds(80)).await;
    let next = eventually("the fence ends", seconds(30), async || acquire(&group, 2).await.ok()).await;
    assert!(matches!(next, Outcome::Acquired { token: next } if next > token));
    assert!(began.elapsed() >= seconds(89));
    world.voters(voters[0], 3).await;
    assert_eq!(get(&world.group(voters[0]), Linearizable, "k").await, Ok(Some(3)));
}

#[tokio::test(start_paused = true)]
async fn a_mesh_of_two_recovers_from_the_copy_of_its_second_node() {
    let (world, voters) = formed(2, 1).await;
    let other = world.group(spare(&voters));
    sleep(seconds(3)).await;
    world.crash(voters[0]);
    sleep(seconds(3)).await;
    other.recover(RecoveryOptions::default()).await.unwrap();
    assert_eq!(get(&other, Linearizable, "k").await, Ok(Some(1)));
}
