//! A model of the write-back on one Redis: after a reset, a holder blocks its lost mutex until it has stopped.
//!
//! It follows `single/hold.rs`, `mutex_write_back.lua`, `mutex_renew.lua` and `mutex_release.lua`. Each client acquires
//! once. Each script is one step, and the holder acts on its reply in a later one. A renewal or a write-back can arrive a
//! second time, at any moment.
//!
//! | fault | effect |
//! |---|---|
//! | a reset | the server goes back to a snapshot, or to nothing, and so does its token counter |
//! | a force release | the hold is gone without a reset |
//! | an expiry | the key is gone, as for a holder that is paused |
//!
//! The search checks that:
//! - no request extends a block or brings a lost hold back;
//! - a write-back never replaces the hold of a later grant, and never lowers the counter;
//! - no block is left once its guard is dropped, and none follows a force release unless there was a reset;
//! - nobody is granted the lock between a write-back and the end of its guard, unless another fault comes in between.
//!
//! It omits the queue, notes, and the pauses of rivals, so a rival can always come before the write-back. Tokens are the
//! server's clock, which never goes back. A write-back that is stuck in an old connection is omitted too: the release
//! closes that connection first, as it does for an acquire.

use crate::explore::Model;

const CLIENTS: usize = 3;

/// A deliberate defect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// The block has the id of the hold.
    SameId,
    /// A write-back replaces any value.
    OverwritesAnyHold,
    /// A write-back takes a hold without a token for an earlier one.
    OverwritesTokenZero,
    /// A write-back leaves an earlier hold that a snapshot has brought back.
    KeepsEarlierHold,
    /// A repeated write-back writes the block again.
    RewritesBlock,
    /// A write-back sets the counter to its token.
    SetsCounter,
    /// A write-back is sent although the release has begun.
    IgnoresRelease,
    /// The release doesn't wait for a write-back that is under way.
    ReleaseOvertakes,
    /// The release leaves the block.
    LeavesBlock,
    /// Every hold that is gone is written back.
    IgnoresResets,
}

/// The size of a search.
#[derive(Debug, Clone, Copy)]
pub struct WriteBack {
    /// How many resets can happen.
    pub resets: u8,
    /// How many force releases and expiries can happen.
    pub removals: u8,
    /// The defect, if any.
    pub mutant: Option<Mutant>,
}

/// The value of the mutex's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    client: usize,
    /// Whether it has the block's id, and not the hold's.
    has_block_id: bool,
    /// Whether a write-back wrote it.
    is_block: bool,
    token: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Server {
    key: Option<Key>,
    counter: u8,
}

/// What a client's background work does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Task {
    #[default]
    Idle,
    /// A renewal has found the hold gone.
    FoundGone,
    SendingWriteBack,
    /// The loss is reported.
    Done,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Guard {
    #[default]
    None,
    Alive,
    Releasing,
    Released,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Client {
    guard: Guard,
    task: Task,
    token: u8,
    /// The position of its grant among all grants.
    granted_as: u8,
    /// The number of resets before the last request that found the hold.
    resets_seen: u8,
    may_have_block: bool,
    /// Whether a copy of a renewal may still arrive.
    has_late_renewal: bool,
    /// Whether the client relies on its block, because no fault has come since its write-back.
    is_protected: bool,
}

/// The state of the model.
#[derive(Debug, Clone, Default, Hash)]
pub struct State {
    server: Server,
    snapshot: Server,
    clients: [Client; CLIENTS],
    grants: u8,
    resets: u8,
    removals: u8,
}

/// A step of the model. A number is a client.
#[derive(Debug, Clone, Copy)]
pub enum Action {
    /// The client takes the free lock, with a token or without.
    Acquire(usize, bool),
    /// A renewal runs, and the client reads its reply.
    Renew(usize),
    /// A copy of an earlier renewal runs.
    LateRenewal(usize),
    /// The client decides whether to write its hold back.
    Decide(usize),
    /// The write-back runs. Unless its reply arrives, the client sends it again.
    WriteBack(usize, bool),
    /// The guard is dropped.
    DropGuard(usize),
    /// The release runs.
    Release(usize),
    /// The server saves its data.
    Snapshot,
    /// The server goes back to its snapshot, or to nothing.
    Reset(bool),
    /// The key is force-released or expires.
    Remove,
}

impl WriteBack {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Runs `mutex_renew.lua`. Returns whether it has found the hold.
    fn renew(state: &State, client: usize) -> Result<bool, String> {
        match state.server.key.filter(|key| key.client == client && !key.has_block_id) {
            Some(key) if key.is_block => Err("a renewal extends a lost hold".to_owned()),
            key => Ok(key.is_some()),
        }
    }

    /// Runs `mutex_write_back.lua`.
    fn write_back(&self, state: &mut State, client: usize) -> Result<(), String> {
        let Client { token, granted_as, .. } = state.clients[client];
        let is_earlier = |other: u8| (other != 0 || self.is(Mutant::OverwritesTokenZero)) && other < token;
        if let Some(key) = state.server.key {
            if key.client == client && key.is_block {
                return if self.is(Mutant::RewritesBlock) { Err("a block is extended".to_owned()) } else { Ok(()) };
            }
            let may_replace = key.client == client || is_earlier(key.token) && !self.is(Mutant::KeepsEarlierHold);
            if !may_replace && !self.is(Mutant::OverwritesAnyHold) {
                // The holder can rely on its write-back unless a later holder has come first, or the order is unknown.
                let is_known_as_earlier = key.token != 0 && key.token < token;
                state.clients[client].is_protected = is_known_as_earlier;
                return Ok(());
            }
            if state.clients[key.client].granted_as > granted_as {
                return Err("a block replaces a later holder".to_owned());
            }
            // An earlier holder that is still stopping has had a rival since this client's grant.
            state.clients[key.client].is_protected = false;
        }

        state.server.key = Some(Key { client, has_block_id: !self.is(Mutant::SameId), is_block: true, token });
        let counter = if self.is(Mutant::SetsCounter) { token } else { state.server.counter.max(token) };
        if counter < state.server.counter {
            return Err("a write-back lowers the counter".to_owned());
        }
        state.server.counter = counter;
        state.clients[client].is_protected = true;
        Ok(())
    }

    fn decide(&self, state: &mut State, client: usize) -> Result<(), String> {
        let client = &mut state.clients[client];
        let was_reset = client.resets_seen < state.resets;
        let may_write = client.guard == Guard::Alive || self.is(Mutant::IgnoresRelease);
        client.may_have_block = may_write && (was_reset || self.is(Mutant::IgnoresResets));
        client.task = if client.may_have_block { Task::SendingWriteBack } else { Task::Done };
        if client.may_have_block && !was_reset {
            return Err("a force release doesn't stay in force".to_owned());
        }
        Ok(())
    }

    fn acquire(state: &mut State, client: usize, has_token: bool) -> Result<(), String> {
        if state.clients.iter().any(|other| other.is_protected && other.guard == Guard::Alive) {
            return Err("the lock is granted beside a holder that has written it back".to_owned());
        }
        state.grants += 1;
        let token = if has_token { state.grants } else { 0 };
        state.server.counter = state.server.counter.max(token);
        state.server.key = Some(Key { client, has_block_id: false, is_block: false, token });
        let (granted_as, resets_seen) = (state.grants, state.resets);
        state.clients[client] = Client { guard: Guard::Alive, token, granted_as, resets_seen, ..Client::default() };
        Ok(())
    }
}

impl State {
    /// A fault ends the protection of the block that it removes.
    fn replace_key(&mut self, key: Option<Key>) {
        if let Some(old) = self.server.key {
            self.clients[old.client].is_protected = false;
        }
        self.server.key = key;
    }
}

impl Model for WriteBack {
    type State = State;
    type Action = Action;

    fn start(&self) -> State {
        State::default()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // The clients are alike, so they take their turns in order.
        if let Some(next) = state.clients.iter().position(|client| client.guard == Guard::None)
            && state.server.key.is_none()
        {
            actions.extend([Action::Acquire(next, true), Action::Acquire(next, false)]);
        }
        for (index, client) in state.clients.iter().enumerate() {
            match client.task {
                Task::Idle if client.guard == Guard::Alive => actions.push(Action::Renew(index)),
                Task::FoundGone => actions.push(Action::Decide(index)),
                Task::SendingWriteBack => actions.extend([true, false].map(|ends| Action::WriteBack(index, ends))),
                Task::Idle | Task::Done => {}
            }
            let may_release = client.task != Task::SendingWriteBack || self.is(Mutant::ReleaseOvertakes);
            actions.extend(client.has_late_renewal.then_some(Action::LateRenewal(index)));
            actions.extend((client.guard == Guard::Alive).then_some(Action::DropGuard(index)));
            actions.extend((client.guard == Guard::Releasing && may_release).then_some(Action::Release(index)));
        }
        if state.resets < self.resets {
            actions.extend([Action::Snapshot, Action::Reset(true), Action::Reset(false)]);
        }
        if state.removals < self.removals && state.server.key.is_some() {
            actions.push(Action::Remove);
        }
    }

    fn step(&self, state: &State, action: Action) -> Result<State, String> {
        let mut state = state.clone();
        match action {
            Action::Acquire(client, has_token) => Self::acquire(&mut state, client, has_token)?,
            Action::Renew(index) => {
                let is_found = Self::renew(&state, index)?;
                let client = &mut state.clients[index];
                if is_found {
                    client.resets_seen = state.resets;
                } else {
                    // Only a copy that arrives after a write-back can do anything new.
                    client.has_late_renewal = true;
                    client.task = Task::FoundGone;
                }
            }
            Action::LateRenewal(client) => {
                Self::renew(&state, client)?;
                state.clients[client].has_late_renewal = false;
            }
            Action::Decide(client) => self.decide(&mut state, client)?,
            Action::WriteBack(client, is_answered) => {
                self.write_back(&mut state, client)?;
                if is_answered {
                    state.clients[client].task = Task::Done;
                }
            }
            Action::DropGuard(client) => state.clients[client].guard = Guard::Releasing,
            Action::Release(index) => {
                let client = &mut state.clients[index];
                client.guard = Guard::Released;
                let removes_block = client.may_have_block && !self.is(Mutant::LeavesBlock);
                state.server.key.take_if(|key| key.client == index && (!key.has_block_id || removes_block));
            }
            Action::Snapshot => state.snapshot = state.server,
            Action::Reset(has_snapshot) => {
                let restored = if has_snapshot { state.snapshot } else { Server::default() };
                // What comes back is a stale copy, which expires by itself, and no block that its guard must remove.
                let is_stale = |key: &Key| state.clients[key.client].guard == Guard::Released;
                let key = restored.key.map(|key| Key { is_block: key.is_block && !is_stale(&key), ..key });
                state.replace_key(key);
                state.server.counter = restored.counter;
                state.resets += 1;
            }
            Action::Remove => {
                state.replace_key(None);
                state.removals += 1;
            }
        }
        Ok(state)
    }

    fn check(&self, state: &State) -> Result<(), String> {
        match state.server.key {
            Some(key) if key.is_block && state.clients[key.client].guard == Guard::Released => {
                Err("a block outlives its guard".to_owned())
            }
            _ => Ok(()),
        }
    }

    fn show(&self, _: &State, action: Action, after: Option<&State>) -> String {
        format!("{action:?}: {:?}", after.map(|state| state.server))
    }
}
