use super::*;

const WAIT: Need = Need::Wait { leaves_spare: true };
const LONE_WAIT: Need = Need::Wait { leaves_spare: false };
const VISIT: Need = Need::Visit { is_patient: true };

fn idle() -> SessionSnapshot {
    SessionSnapshot { placement: Some(Placement::Empty), ..SessionSnapshot::default() }
}

fn holding() -> SessionSnapshot {
    SessionSnapshot { has_holds: true, placement: Some(Placement::Shared), ..doing(Activity::Shared) }
}

fn doing(activity: Activity) -> SessionSnapshot {
    SessionSnapshot { activity, ..SessionSnapshot::default() }
}

/// Returns a pool with the default limits.
fn pool(sessions: &[SessionSnapshot]) -> Snapshot {
    let crate::SessionOptions { max_sessions, max_waiting, .. } = crate::SessionOptions::default();
    Snapshot { sessions: sessions.to_vec(), max_sessions, max_waiting, shares_sessions: true, ..Snapshot::default() }
}

fn full_pool(sessions: &[SessionSnapshot]) -> Snapshot {
    Snapshot { max_sessions: sessions.len(), ..pool(sessions) }
}

#[test]
fn attempt_takes_the_least_busy_session_with_holds() {
    let busy = SessionSnapshot { unfinished_commands: 1, ..holding() };
    assert_eq!(choose(Need::Attempt, &pool(&[idle(), busy, holding()])), Choice::Share(2));
    assert_eq!(choose(Need::Attempt, &pool(&[idle(), busy])), Choice::Share(1));
}

#[test]
fn polls_gather_on_one_session_so_that_the_others_become_free_for_waits() {
    let polling = |unfinished_commands| SessionSnapshot { has_holds: false, unfinished_commands, ..holding() };
    let busy_winner = SessionSnapshot { unfinished_commands: 9, won_at: Some(Time::ZERO), ..holding() };
    assert_eq!(choose(Need::Attempt, &pool(&[polling(1), busy_winner])), Choice::Share(1));
    assert_eq!(choose(Need::Attempt, &pool(&[idle(), polling(9), polling(1)])), Choice::Share(1));
}

#[test]
fn readers_of_one_lock_spread_over_two_sessions_and_leave_the_others_to_waits() {
    let joined = SessionSnapshot { placement: Some(Placement::Joined), ..holding() };
    assert_eq!(choose(Need::Attempt, &pool(&[joined, idle()])), Choice::Share(1));
    assert_eq!(choose(Need::Attempt, &pool(&[idle(), joined, joined])), Choice::Share(1));
    let hung = SessionSnapshot { may_be_hung: true, ..joined };
    assert_eq!(choose(Need::Attempt, &pool(&[hung, hung, idle()])), Choice::Share(2));
}

#[test]
fn attempt_takes_a_hung_session_last_and_a_tried_one_never() {
    let hung = SessionSnapshot { may_be_hung: true, ..holding() };
    let tried = SessionSnapshot { is_tried: true, ..holding() };
    assert_eq!(choose(Need::Attempt, &pool(&[hung, idle()])), Choice::Share(1));
    assert_eq!(choose(Need::Attempt, &pool(&[tried, hung])), Choice::Open);
    assert_eq!(choose(Need::Attempt, &full_pool(&[tried, hung])), Choice::Share(1));
    assert_eq!(choose(Need::Attempt, &full_pool(&[tried])), Choice::Full);
}

#[test]
fn attempt_outwaits_a_visit_but_not_a_wait() {
    assert_eq!(choose(Need::Attempt, &full_pool(&[doing(Activity::Visited)])), Choice::Later);
    assert_eq!(choose(Need::Attempt, &full_pool(&[doing(Activity::Waiting)])), Choice::Full);
}

#[test]
fn wait_never_takes_a_session_with_holds() {
    assert_eq!(choose(WAIT, &pool(&[holding(), idle()])), Choice::Reserve(1));
    assert_eq!(choose(WAIT, &pool(&[holding(), holding()])), Choice::Open);
    assert_eq!(choose(WAIT, &full_pool(&[holding(), holding()])), Choice::Full);
}

#[test]
fn wait_takes_the_last_session_only_if_it_is_alone_or_no_other_is_allowed() {
    assert_eq!(choose(WAIT, &pool(&[idle()])), Choice::Open);
    assert_eq!(choose(LONE_WAIT, &pool(&[idle()])), Choice::Reserve(0));
    assert_eq!(choose(WAIT, &full_pool(&[idle()])), Choice::Reserve(0));
}

#[test]
fn visit_shares_a_session_with_holds_as_a_last_resort() {
    assert_eq!(choose(VISIT, &pool(&[holding(), idle()])), Choice::Reserve(1));
    assert_eq!(choose(VISIT, &pool(&[holding()])), Choice::Open);
    assert_eq!(choose(VISIT, &full_pool(&[holding(), doing(Activity::Visited)])), Choice::Later);
    assert_eq!(choose(VISIT, &full_pool(&[holding()])), Choice::Share(0));
    assert_eq!(choose(VISIT, &Snapshot { protects_holds: true, ..full_pool(&[holding()]) }), Choice::Full);
    assert_eq!(choose(VISIT, &Snapshot { shares_sessions: false, ..full_pool(&[holding()]) }), Choice::Full);
}

#[test]
fn visit_shares_a_busy_session_without_holds_once_its_patience_ends() {
    let pool = full_pool(&[holding(), doing(Activity::Shared)]);
    assert_eq!(choose(VISIT, &pool), Choice::Later);
    assert_eq!(choose(Need::Visit { is_patient: false }, &pool), Choice::Share(1));
}

#[test]
fn nobody_logs_in_right_after_a_refusal() {
    let pool = Snapshot { are_logins_paused: true, ..pool(&[doing(Activity::Waiting)]) };
    for need in [Need::Attempt, WAIT, LONE_WAIT, VISIT] {
        assert_eq!(choose(need, &pool), Choice::Full, "{need:?}");
    }
}

fn won(at: u64) -> SessionSnapshot {
    SessionSnapshot { won_at: Some(Time::from_nanos(at)), ..holding() }
}

#[test]
fn attempt_avoids_the_sessions_that_have_won_last() {
    assert_eq!(choose(Need::Attempt, &pool(&[won(2), won(1), idle()])), Choice::Share(1));
    assert_eq!(choose(Need::Attempt, &pool(&[won(1), holding()])), Choice::Share(1));
}

#[test]
fn only_other_waits_keep_a_wait_out() {
    assert_eq!(choose(WAIT, &pool(&[won(1); 32])), Choice::Open);
    assert_eq!(choose(WAIT, &Snapshot { server_limit: Some(2), ..pool(&[won(1), idle()]) }), Choice::Reserve(1));
    assert_eq!(choose(WAIT, &pool(&[doing(Activity::Waiting); 5])), Choice::Open);
    assert_eq!(choose(WAIT, &pool(&[doing(Activity::Waiting); 6])), Choice::Later);
}

#[test]
fn places_leave_a_session_for_polls() {
    assert_eq!(pool(&[]).place_count(100), 6);
    assert_eq!([3, 4].map(|waiters| full_pool(&[idle(); 3]).place_count(waiters)), [3, 2]);
    assert_eq!(full_pool(&[holding(), idle(), idle()]).place_count(4), 2);
    assert_eq!(full_pool(&[idle(); 4]).place_count(4), 4);
    assert_eq!(full_pool(&[idle(); 5]).place_count(5), 4);
    assert_eq!(full_pool(&[idle()]).place_count(2), 1);
    assert_eq!(Snapshot { server_limit: Some(1), ..pool(&[idle()]) }.place_count(1), 0);
}

#[test]
fn grant_moves_only_past_the_bound_and_if_that_saves_a_session() {
    assert!(!pool(&[won(1); 8]).should_move_grant(1));
    assert!(pool(&[won(1); 9]).should_move_grant(1));
    assert!(!pool(&[won(1); 3]).should_move_grant(100));
    assert!(pool(&[won(1); 4]).should_move_grant(100));
    assert!(full_pool(&[won(1); 2]).should_move_grant(1));
    assert!(!pool(&[SessionSnapshot { placement: None, ..won(1) }; 9]).should_move_grant(1));
}
