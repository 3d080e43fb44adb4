//! Runs two backups of one volume at the same time.

use super::Bench;
use crate::job::Job;
use crate::save::{HOOKS, take_turn};
use backup::{Action, ErrorKind, Event, Hook, Phase};
use engine::host::container::Engine;
use std::time::Duration;

#[test]
fn two_backups_to_one_repository_read_a_file_once() {
    let bench = Bench::new();
    bench.write("file", 100_000);
    bench.settle();
    drop(bench.open());
    let read_bytes = std::thread::scope(|scope| {
        let other = scope.spawn(|| bench.back_up().read_bytes);
        bench.back_up().read_bytes + other.join().unwrap()
    });
    assert_eq!(read_bytes, 100_000);
}

#[test]
fn only_a_backup_with_hooks_waits_for_the_hooks_of_another() {
    let bench = Bench::new();
    let held = Engine::open(&bench.roots()).unwrap().hold_volumes(&["data"]).unwrap();
    let turn = take_turn(&Job::new(drop), &held, HOOKS).unwrap();
    bench.back_up();

    let before = Some(Hook { container: "missing".into(), command: vec!["true".into()] });
    let roots = (&bench.roots()).into();
    let request =
        bench.request(Action::BackUp { roots, volumes: vec!["data".into()], owner: None, before, after: None });
    let (sender, events) = std::sync::mpsc::channel();
    let job = Job::new(move |event| drop(sender.send(event)));
    let backup = std::thread::spawn(move || crate::execute(&request, &job));
    let first = events.recv_timeout(Duration::from_secs(60)).unwrap();
    assert!(matches!(first, Event::Progress { phase: Phase::Waiting, .. }), "{first:?}");
    drop(turn);
    assert_eq!(backup.join().unwrap().unwrap_err().kind, ErrorKind::Hook);
}
