use super::*;

const STEP: Duration = Duration::from_millis(50);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// A caller that gets its lock after `needs` in the server's queue without a break, and then waits again.
struct Caller {
    needs: Duration,
    id: WaiterId,
    has_place: watch::Receiver<bool>,
    queued_at: Option<Time>,
    grants: usize,
}

#[derive(Default)]
struct Process {
    places: Places,
    count: usize,
    callers: Vec<Caller>,
    now: Time,
    displacements: usize,
}

impl Process {
    fn with_places(count: usize) -> Self {
        Self { count, ..Self::default() }
    }

    fn add(&mut self, callers: usize, needs: Duration) {
        for _ in 0..callers {
            let (id, has_place) = self.places.join(self.now);
            self.callers.push(Caller { needs, id, has_place, queued_at: None, grants: 0 });
        }
    }

    fn add_standbys(&mut self, count: usize) {
        self.add(count, Duration::MAX);
    }

    fn run(&mut self, time: Duration) {
        let end = self.now.after(time);
        while self.now < end {
            self.places.assign(self.count, self.now);
            self.follow_places();
            self.now = self.now.after(STEP);
            self.grant();
        }
    }

    fn follow_places(&mut self) {
        for caller in &mut self.callers {
            let has_place = *caller.has_place.borrow();
            if has_place != caller.queued_at.is_some() {
                self.displacements += usize::from(!has_place);
                caller.queued_at = has_place.then_some(self.now);
                self.places.set_queued_at(caller.id, caller.queued_at);
            }
        }
        assert!(self.queued() <= self.count);
    }

    fn grant(&mut self) {
        for caller in &mut self.callers {
            if caller.queued_at.take_if(|time| self.now.since(*time) >= caller.needs).is_some() {
                caller.grants += 1;
                self.places.leave(caller.id);
                // The others get their chance at the place while the caller holds its lock.
                self.places.assign(self.count, self.now);
                (caller.id, caller.has_place) = self.places.join(self.now);
            }
        }
    }

    fn queued(&self) -> usize {
        self.callers.iter().filter(|caller| caller.queued_at.is_some()).count()
    }

    fn fewest_grants(&self) -> usize {
        self.callers.iter().filter(|caller| caller.needs != Duration::MAX).map(|caller| caller.grants).min().unwrap()
    }
}

#[test]
fn nobody_is_displaced_while_all_fit() {
    for count in [6, usize::MAX] {
        let mut process = Process::with_places(count);
        process.add_standbys(5);
        process.add(1, SECOND);
        process.run(MINUTE);
        assert_eq!((process.displacements, process.fewest_grants()), (0, 60));
    }
}

#[test]
fn standbys_cost_a_busy_lock_no_turn() {
    for standbys in [6, 40, 500] {
        for needs in [STEP, 20 * SECOND] {
            let mut process = Process::with_places(6);
            process.add_standbys(standbys);
            process.run(SECOND);
            process.add(1, needs);
            process.run(5 * needs);
            assert_eq!(process.fewest_grants(), 5, "{standbys} standbys, waits of {needs:?}");
        }
    }
}

#[test]
fn long_wait_keeps_its_place_whenever_it_begins() {
    for seconds in 1..30 {
        let mut process = Process::with_places(6);
        process.add_standbys(40);
        process.run(seconds * SECOND);
        process.add(1, 20 * SECOND);
        process.run(40 * SECOND);
        assert_eq!(process.fewest_grants(), 2, "after {seconds} s");
    }
}

#[test]
fn busy_lock_does_not_displace_a_standby_at_each_turn() {
    let mut process = Process::with_places(6);
    process.add_standbys(6);
    process.add(1, STEP);
    process.run(MINUTE);
    assert!(process.displacements < 20, "{}", process.displacements);
}

#[test]
fn standbys_displace_each_other_ever_less_often() {
    let mut process = Process::with_places(6);
    process.add_standbys(20);
    process.run(30 * MINUTE);
    process.displacements = 0;
    process.run(30 * MINUTE);
    assert!((1..20).contains(&process.displacements), "{}", process.displacements);
}

#[test]
fn many_slow_locks_get_ahead_of_old_standbys() {
    let mut process = Process::with_places(6);
    process.add_standbys(20);
    process.run(60 * MINUTE);
    process.add(12, 20 * SECOND);
    process.run(10 * MINUTE);
    assert!(process.fewest_grants() > 0);
}

#[test]
fn several_busy_locks_get_ahead_of_young_standbys() {
    for minutes in 1..10 {
        let mut process = Process::with_places(6);
        process.add_standbys(20);
        process.run(minutes * MINUTE);
        process.add(6, 2 * SECOND);
        process.run(20 * SECOND);
        assert!(process.fewest_grants() > 0, "after {minutes} minutes");
    }
}

#[test]
fn oldest_waiter_is_served_among_standbys_and_endless_new_waits() {
    for count in 1..=6 {
        let mut process = Process::with_places(count);
        process.add(1, 10 * SECOND);
        process.add_standbys(8);
        process.add(8, STEP);
        process.add(4, SECOND / 2);
        process.run(10 * MINUTE);
        assert!(process.fewest_grants() > 0, "{count} places");
    }
}

#[test]
fn single_place_serves_new_waits_between_the_stays_of_standbys() {
    let mut process = Process::with_places(1);
    process.add_standbys(3);
    process.add(1, STEP);
    process.run(MINUTE);
    assert!(process.fewest_grants() >= 400, "{} of 1200 turns", process.fewest_grants());
}

#[test]
fn standby_earns_no_long_stay_while_nobody_needs_its_place() {
    let mut process = Process::with_places(1);
    process.add_standbys(1);
    process.run(60 * MINUTE);
    process.add(1, STEP);
    process.run(3 * SECOND);
    assert!(process.fewest_grants() >= 10, "{}", process.fewest_grants());
}

#[test]
fn waiters_follow_the_number_of_places() {
    let mut process = Process::with_places(6);
    process.add_standbys(6);
    for (count, queued) in [(6, 6), (0, 0), (6, 6)] {
        process.count = count;
        process.run(STEP);
        assert_eq!(process.queued(), queued);
    }
}
