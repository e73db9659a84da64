//! The clients, and the network between them and the nodes.
//!
//! A *push* notifies a waiter that a node has handed it the lock. A waiter *yields* by passing a node's grant to an
//! earlier waiter. A *round* is one renewal, sent to all nodes. The *counted* nodes are those that count toward a
//! hold's quorum. A holder *fills* a node that lacks its key by asking the node to create that key.

use super::state::{Answer, Client, LastRefusal, Phase, Push, Reply, Request, RequestKind, Round, State};
use super::{Act, Action, INITIAL_LEASE, LEASE, Mode, Mutant, NODES, OFFER_TTL, Plan, QUORUM, Quorum};

/// The context of one step.
struct StepContext<'a> {
    model: &'a Quorum,
    state: &'a mut State,
    /// Which message is delayed or lost.
    mode: Mode,
    /// The node of the delayed message.
    node_index: usize,
    /// Whether the step actually delayed or lost a message.
    injected_fault: bool,
}

impl Quorum {
    /// Calls `act` with each possible action of a client.
    pub(super) fn possible_actions(&self, state: &State, client_index: usize, act: &mut dyn FnMut(Action)) {
        let client = state.get(client_index);
        let faults_left = state.left;
        let can_delay = state.can_inject(faults_left.slow);
        let push_faults = [
            (Mode::SlowPush, state.can_inject(faults_left.slow_push)),
            (Mode::LosePush, state.can_inject(faults_left.lose_push)),
        ];
        let mut add_if = |when: bool, node: usize, candidate: Act, modes: &[(Mode, bool)]| {
            for mode in [(Mode::Prompt, true)].iter().chain(modes).filter(|(_, is_possible)| when && *is_possible) {
                act(Action { client: client_index as u8, node: node as u8, act: candidate, mode: mode.0 });
            }
        };
        let dead = matches!(client.phase, Phase::Dead { .. });
        let can_send = state.nodes.iter().all(|node| node.links[client_index].has_room());
        let can_renew = match client.phase {
            Phase::Holding { round, .. } => round.is_none_or(|round| round.age > 0) && can_send,
            _ => false,
        };
        let holds = client.holds();
        let is_next_to_begin = (0..client_index)
            .all(|other| state.get(other).plan != client.plan || state.get(other).phase != Phase::Idle);
        add_if(client.phase == Phase::Idle && is_next_to_begin, 0, Act::Begin { skewed: false }, &[]);
        add_if(
            client.phase == Phase::Idle && is_next_to_begin && state.begun > 0 && state.can_inject(faults_left.skew),
            0,
            Act::Begin { skewed: true },
            &[],
        );
        add_if(can_renew, 0, Act::Renew, &[]);
        add_if(holds, 0, Act::Release, &push_faults);
        add_if(client.phase == Phase::Acquiring && !client.waits(), 0, Act::GiveUp, &push_faults);
        add_if(client.waits() && state.can_inject(faults_left.cancel), 0, Act::Cancel, &[]);
        let busy = matches!(client.phase, Phase::Acquiring | Phase::Holding { .. });
        add_if(busy && state.can_inject(faults_left.crash), 0, Act::Crash { noticed: true }, &[]);
        add_if(busy && state.can_inject(faults_left.crash), 0, Act::Crash { noticed: false }, &[]);
        let slow_request = (Mode::SlowRequest, can_delay);
        let slow_answer = (Mode::SlowAnswer, can_delay);
        for (node_index, node) in state.nodes.iter().enumerate() {
            let link = &node.links[client_index];
            let can_ask = client.phase == Phase::Acquiring && !node.down && link.has_room();
            let yields = client.waits() && link.votes() && !self.has_mutant(Mutant::NoYield);
            let can_ask = can_ask && (link.request_age > 0 || yields);
            add_if(
                can_ask,
                node_index,
                Act::Ask { yields },
                &[slow_request, slow_answer, push_faults[0], push_faults[1]],
            );
            add_if(!link.outbox.is_empty(), node_index, Act::Serve, &[push_faults[0], push_faults[1]]);
            add_if(!link.stray.is_empty(), node_index, Act::ServeStray, &[push_faults[0], push_faults[1]]);
            add_if(!link.answers.is_empty() && !dead, node_index, Act::ReceiveAnswer, &[]);
            add_if(!link.pushes.is_empty() && !dead, node_index, Act::ReceivePush, &[]);
            let has_traffic = !link.outbox.is_empty() || !link.answers.is_empty();
            add_if(has_traffic && state.can_inject(faults_left.disconnect), node_index, Act::Break, &[]);
        }
        for node_index in (0..NODES).filter(|node_index| can_delay && !state.nodes[*node_index].down) {
            let mut add_delayed = |when: bool, candidate: Act, mode: Mode| {
                if when {
                    act(Action { client: client_index as u8, node: node_index as u8, act: candidate, mode });
                }
            };
            add_delayed(can_renew, Act::Renew, Mode::SlowRequest);
            add_delayed(can_renew, Act::Renew, Mode::SlowAnswer);
            add_delayed(holds, Act::Release, Mode::SlowRequest);
            add_delayed(client.phase == Phase::Acquiring && !client.waits(), Act::GiveUp, Mode::SlowRequest);
            add_delayed(
                client.waits() && state.can_inject(faults_left.cancel) && state.total_faults_left > 1,
                Act::Cancel,
                Mode::SlowRequest,
            );
        }
    }

    /// Applies an action.
    pub(super) fn act(&self, state: &mut State, action: Action) -> Result<(), String> {
        let Action { client, node, act, mode } = action;
        let (client_index, node_index) = (usize::from(client), usize::from(node));
        let mut context = StepContext { model: self, state, mode, node_index, injected_fault: false };
        context.act(client_index, act)?;
        if context.injected_fault {
            count_message_fault(state, mode);
        }
        Ok(())
    }
}

fn count_message_fault(state: &mut State, mode: Mode) {
    let left = match mode {
        Mode::Prompt => return,
        Mode::SlowRequest | Mode::SlowAnswer => &mut state.left.slow,
        Mode::SlowPush => &mut state.left.slow_push,
        Mode::LosePush => &mut state.left.lose_push,
    };
    *left -= 1;
    state.total_faults_left -= 1;
}

impl StepContext<'_> {
    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.model.has_mutant(mutant)
    }

    fn act(&mut self, client_index: usize, act: Act) -> Result<(), String> {
        self.count_fault(act);
        let node_index = self.node_index;
        match act {
            Act::Tick => return self.tick(),
            Act::Begin { skewed } => self.begin(client_index, skewed),
            Act::Ask { yields } => {
                let keeps_vote = self.has_mutant(Mutant::VotesWhileYielding);
                let link = self.state.link(node_index, client_index);
                link.request_age = 0;
                if yields && !keeps_vote {
                    link.yielding = true;
                    link.may_yield_for = Some(OFFER_TTL);
                    // Replies already in flight can't show that this new offer has expired.
                    link.answers.iter_mut().for_each(|answer| answer.offers_expired = false);
                    link.vote = 0;
                }
                let seq = self.state.nodes[node_index].next_seq(client_index);
                return self.send(node_index, client_index, RequestKind::Ask { yields }, seq);
            }
            Act::Renew => {
                let client = self.state.client(client_index);
                if let Phase::Holding { round, .. } = &mut client.phase {
                    *round = Some(Round { age: 0, done: false });
                }
                for node in 0..NODES {
                    self.state.link(node, client_index).round = None;
                }
                for node in 0..NODES {
                    // The reply from a node earlier in this loop might already have ended the hold.
                    if self.state.get(client_index).holds() {
                        self.send(node, client_index, RequestKind::Renew, 0)?;
                    }
                }
            }
            Act::Release | Act::Cancel | Act::GiveUp => return self.end(client_index),
            Act::Serve => {
                self.clear_delay();
                return self.serve(node_index, client_index);
            }
            Act::ServeStray => {
                if let Some(request) = self.state.link(node_index, client_index).stray.remove(0) {
                    self.state.may_have_leftovers |=
                        matches!(request.kind, RequestKind::Ask { .. } | RequestKind::Fill);
                    let (_, pushes) = self.model.run(self.state, node_index, client_index, request);
                    return self.push(node_index, pushes);
                }
            }
            Act::ReceiveAnswer => {
                if let Some(answer) = self.state.link(node_index, client_index).answers.remove(0) {
                    return self.receive(node_index, client_index, answer);
                }
            }
            Act::ReceivePush => {
                if let Some(push) = self.state.link(node_index, client_index).pushes.remove(0) {
                    return self.receive_push(node_index, client_index, push);
                }
            }
            Act::Break => {
                let ignores_offer = self.has_mutant(Mutant::IgnoresOffer);
                let link = self.state.link(node_index, client_index);
                link.outbox.iter().for_each(|request| link.stray.push(request));
                link.outbox.retain(|_| false);
                link.answers.retain(|_| false);
                link.pushes.retain(|_| false);
                // The client doesn't know whether the node acted on its offer to yield.
                link.yielding = false;
                if ignores_offer {
                    link.may_yield_for = None;
                }
                (link.vote, link.last_refusal) = (0, None);
                link.request_age = 1;
                // A release in flight may be lost with the connection, so the client sends it again.
                if link.stray.iter().any(|request| request.kind == RequestKind::Release) {
                    return self.send(node_index, client_index, RequestKind::Release, 0);
                }
            }
            Act::Crash { noticed } => {
                self.state.may_have_leftovers = true;
                self.state.client(client_index).phase = Phase::Dead { noticed };
                (0..NODES).for_each(|node| self.state.link(node, client_index).forget());
            }
            Act::Down => self.state.nodes[node_index].down = true,
            Act::Up => self.state.nodes[node_index].down = false,
            Act::Restart => {
                let skips_quarantine = self.has_mutant(Mutant::NoQuarantine);
                let node = &mut self.state.nodes[node_index];
                node.lock = None;
                node.quarantine = if skips_quarantine { 0 } else { LEASE };
                for link in &mut node.links {
                    link.entry = None;
                    link.outbox.retain(|_| false);
                    link.stray.retain(|_| false);
                }
                self.state.may_have_leftovers = true;
            }
            Act::Step { by, noticed } => {
                let node = &mut self.state.nodes[node_index];
                node.advance_clock(by);
                if noticed && !self.model.has_mutant(Mutant::NoQuarantine) {
                    node.quarantine = LEASE;
                }
            }
            Act::Vanish => {
                if let Some(lock) = self.state.nodes[node_index].lock.take() {
                    let owner = usize::from(lock.owner);
                    let was_on_all_nodes = self.state.nodes.iter().all(|node| node.links[owner].round == Some(true));
                    let client = self.state.client(owner);
                    (client.key_deleted, client.was_on_all_nodes) = (true, was_on_all_nodes && client.holds());
                }
            }
        }
        Ok(())
    }

    /// Ensures that the reply to a delayed request is not delayed too.
    fn clear_delay(&mut self) {
        if matches!(self.mode, Mode::SlowRequest | Mode::SlowAnswer) {
            self.mode = Mode::Prompt;
        }
    }

    fn count_fault(&mut self, act: Act) {
        let left = &mut self.state.left;
        let left = match act {
            Act::Begin { skewed: true } => &mut left.skew,
            Act::Cancel => &mut left.cancel,
            Act::Break => &mut left.disconnect,
            Act::Crash { .. } => &mut left.crash,
            Act::Down => &mut left.down,
            Act::Restart => &mut left.restart,
            Act::Step { noticed: true, .. } => &mut left.step,
            Act::Step { noticed: false, .. } => &mut left.step_unnoticed,
            Act::Vanish => &mut left.vanish,
            _ => return,
        };
        // The counts can't underflow: the search injects a fault only if its count is above zero, and the liveness
        // check injects no faults.
        *left -= 1;
        self.state.total_faults_left -= 1;
    }

    fn tick(&mut self) -> Result<(), String> {
        self.state.tick();
        for client_index in 0..self.state.clients.len() {
            let client = self.state.client(client_index);
            if let Phase::Holding { left, round } = &mut client.phase {
                *left -= 1;
                *round = round.filter(|round| round.age + 1 < LEASE).map(|round| Round { age: round.age + 1, ..round });
                if *left == 0 {
                    self.end(client_index)?;
                } else {
                    self.close_round(client_index)?;
                }
            }
        }
        Ok(())
    }

    fn begin(&mut self, client_index: usize, skewed: bool) {
        let mut queued_earlier = 0;
        for other in (0..self.state.clients.len()).filter(|other| self.state.get(*other).waits()) {
            let is_queued = |node: &&super::state::Node| {
                let link = &node.links[other];
                let owns = node.lock.is_some_and(|lock| usize::from(lock.owner) == other);
                owns && (link.vote > 0 || !link.pushes.is_empty())
                    || link.entry.is_some() && link.last_refusal.is_some()
            };
            if self.state.nodes.iter().filter(is_queued).count() >= QUORUM {
                queued_earlier |= 1 << other;
            }
        }
        self.state.begun += 1;
        // Ticket 0 is reserved: a holder uses it to go to the front of the queue when it fills a node.
        // Tickets are normally even. A skewed ticket is odd: one less than the previous client's normal ticket.
        let ticket = if skewed { 2 * self.state.begun - 3 } else { 2 * self.state.begun };
        let client = self.state.client(client_index);
        client.queued_earlier = queued_earlier;
        client.ticket = ticket;
        client.phase = Phase::Acquiring;
    }

    /// Ends the attempt and releases its grants.
    fn end(&mut self, client_index: usize) -> Result<(), String> {
        let client = self.state.client(client_index);
        client.phase = Phase::Done;
        (client.overlapped, client.key_deleted, client.was_on_all_nodes, client.lost_counted_node) =
            (false, false, false, false);
        client.queued_earlier = 0;
        for node in 0..NODES {
            self.state.link(node, client_index).forget();
        }
        (0..NODES).try_for_each(|node| self.send(node, client_index, RequestKind::Release, 0))
    }

    fn send(&mut self, node: usize, client_index: usize, kind: RequestKind, seq: u8) -> Result<(), String> {
        if self.state.nodes[node].down {
            self.state.may_have_leftovers |= matches!(kind, RequestKind::Release);
            return Ok(());
        }
        let link = self.state.link(node, client_index);
        let is_first = link.outbox.is_empty();
        let offer_ticks_left = if kind == (RequestKind::Ask { yields: true }) { OFFER_TTL } else { 0 };
        link.outbox.push(Request { kind, seq, offer_ticks_left, age: 0 });
        if is_first && node == self.node_index && self.mode == Mode::SlowRequest {
            self.injected_fault = true;
            return Ok(());
        }
        if is_first { self.serve(node, client_index) } else { Ok(()) }
    }

    fn serve(&mut self, node: usize, client_index: usize) -> Result<(), String> {
        let Some(request) = self.state.link(node, client_index).outbox.remove(0) else { return Ok(()) };
        if self.state.nodes[node].down {
            self.state.may_have_leftovers |= matches!(request.kind, RequestKind::Release);
            return Ok(());
        }
        let (answer, pushes) = self.model.run(self.state, node, client_index, request);
        self.push(node, pushes)?;
        let Some(answer) = answer else { return Ok(()) };
        if !matches!(self.state.get(client_index).phase, Phase::Acquiring | Phase::Holding { .. }) {
            return Ok(());
        }
        let slow = self.mode == Mode::SlowAnswer && self.node_index == node;
        let link = self.state.link(node, client_index);
        if slow || !link.answers.is_empty() {
            self.injected_fault |= slow;
            link.answers.push(answer);
            return Ok(());
        }
        self.receive(node, client_index, answer)
    }

    fn push(&mut self, node: usize, pushes: super::node::Pushes) -> Result<(), String> {
        for (to, push) in pushes.iter() {
            let to = usize::from(to);
            if self.state.get(to).phase != Phase::Acquiring {
                continue;
            }
            match self.mode {
                Mode::LosePush => self.injected_fault = true,
                Mode::SlowPush => {
                    self.injected_fault = true;
                    self.state.link(node, to).pushes.push(push);
                }
                _ => self.receive_push(node, to, push)?,
            }
        }
        Ok(())
    }

    fn receive(&mut self, node: usize, client_index: usize, answer: Answer) -> Result<(), String> {
        let Client { phase, plan, .. } = self.state.get(client_index);
        let waits = plan == Plan::Wait;
        let granted_lease = if waits && !self.has_mutant(Mutant::WholeLease) { INITIAL_LEASE } else { LEASE };
        match (answer.reply, phase) {
            (Reply::Granted, Phase::Holding { .. }) => {
                // The reply arrived after the quorum was complete.
                let link = self.state.link(node, client_index);
                link.counted |= !answer.quarantine && (link.may_yield_for.is_none() || answer.offers_expired);
                Ok(())
            }
            (Reply::Renewed { has_key }, Phase::Holding { left, round: Some(round) }) if round.age == answer.age => {
                let link = self.state.link(node, client_index);
                if answer.offers_expired {
                    link.may_yield_for = None;
                }
                // The node might still act on an offer to yield, so its grant doesn't count.
                if has_key && link.may_yield() {
                    return Ok(());
                }
                self.count_renewal(node, client_index, left, round, has_key)
            }
            (Reply::Granted | Reply::Refused { .. }, Phase::Acquiring) => {
                let link = self.state.link(node, client_index);
                if answer.yields || answer.offers_expired && !link.yielding {
                    (link.yielding, link.may_yield_for) = (false, None);
                }
                link.last_refusal = None;
                link.vote = 0;
                match answer.reply {
                    Reply::Refused { entry_id } => {
                        let left = INITIAL_LEASE.saturating_sub(answer.age);
                        if waits && left > 0 {
                            link.last_refusal = Some(LastRefusal { entry_id, left, quarantine: answer.quarantine });
                        }
                    }
                    _ if answer.quarantine || link.may_yield() => {}
                    _ => link.vote = granted_lease.saturating_sub(answer.age),
                }
                self.hold_if_quorum(client_index)
            }
            _ => Ok(()),
        }
    }

    fn receive_push(&mut self, node: usize, client_index: usize, push: Push) -> Result<(), String> {
        let (accepts_stale, measures_from_arrival) =
            (self.has_mutant(Mutant::AcceptsStalePush), self.has_mutant(Mutant::FromArrival));
        let waits = self.state.get(client_index).waits();
        let link = self.state.link(node, client_index);
        let Some(last_refusal) = link.last_refusal else { return Ok(()) };
        if !waits || !(last_refusal.entry_id == push.entry_id || accepts_stale) {
            return Ok(());
        }
        link.last_refusal = None;
        if !push.quarantine && !last_refusal.quarantine && !link.may_yield() {
            link.vote = if measures_from_arrival { INITIAL_LEASE } else { last_refusal.left };
        }
        self.hold_if_quorum(client_index)
    }

    /// Makes the client a holder if it has a quorum.
    fn hold_if_quorum(&mut self, client_index: usize) -> Result<(), String> {
        if self.state.votes(client_index) < QUORUM {
            return Ok(());
        }
        let forgets_offer = self.has_mutant(Mutant::IgnoresOffer) || self.has_mutant(Mutant::ForgetsOffer);
        let mut vote_ticks = [0; NODES];
        for (node, left) in vote_ticks.iter_mut().enumerate() {
            let link = self.state.link(node, client_index);
            let votes = link.votes();
            *left = if votes { link.vote } else { 0 };
            (link.counted, link.vote, link.last_refusal, link.yielding, link.request_age) = (votes, 0, None, false, 1);
            link.pushes.retain(|_| false);
            if forgets_offer {
                link.may_yield_for = None;
            }
        }
        vote_ticks.sort_unstable();
        let client = self.state.client(client_index);
        let queued_earlier = client.queued_earlier;
        client.phase = Phase::Holding { left: vote_ticks[NODES - QUORUM], round: None };
        client.queued_earlier = 0;
        if self.model.setup.ordered
            && (0..self.state.clients.len())
                .any(|other| queued_earlier >> other & 1 == 1 && self.state.get(other).waits())
        {
            return Err("a waiter was overtaken".to_owned());
        }
        let holders = self.state.clients.iter().filter(Client::holds).count();
        if self.model.setup.faults.vanish > 0 {
            if holders > 1 && self.state.clients.iter().any(|client| client.was_on_all_nodes && client.holds()) {
                return Err("another client took the lock after only one of three keys was deleted".to_owned());
            }
            // A deleted key can lead to two holders. That is unavoidable, but the earlier hold must not be renewed.
            for client in self.state.clients.iter_mut().filter(|client| holders > 1 && client.holds()) {
                client.overlapped |= client.key_deleted;
            }
            return Ok(());
        }
        if holders > 1 { Err(format!("{holders} clients hold the lock at the same time")) } else { Ok(()) }
    }

    /// Ends a renewal round in which some counted nodes have not replied. If no counted node has reported that the key
    /// is gone, no other client can have had a quorum. The nodes that the holder has filled can therefore count too.
    fn close_round(&mut self, client_index: usize) -> Result<(), String> {
        let mut client = self.state.get(client_index);
        let Phase::Holding { left, round: Some(round) } = client.phase else { return Ok(()) };
        let nodes_with_key =
            self.state.nodes.iter().filter(|node| node.links[client_index].round == Some(true)).count();
        if round.done || client.lost_counted_node || nodes_with_key < QUORUM {
            return Ok(());
        }
        if client.overlapped {
            return Err("a hold is renewed although another client held the lock meanwhile".to_owned());
        }
        client.phase = Phase::Holding { left: left.max(LEASE - round.age), round: Some(Round { done: true, ..round }) };
        *self.state.client(client_index) = client;
        for node_index in 0..NODES {
            let link = self.state.link(node_index, client_index);
            link.counted |= link.round == Some(true);
        }
        Ok(())
    }

    /// Counts a node's reply to a renewal. `left` is the hold's remaining time, in ticks.
    fn count_renewal(
        &mut self,
        node: usize,
        client_index: usize,
        left: u8,
        round: Round,
        has_key: bool,
    ) -> Result<(), String> {
        let lost_counted_node = self.state.get(client_index).lost_counted_node;
        let link = self.state.link(node, client_index);
        link.round = Some(has_key);
        let lost_counted_node = lost_counted_node || link.counted && !has_key;
        self.state.client(client_index).lost_counted_node = lost_counted_node;
        let (mut confirmed, mut not_refused) = (0, 0);
        for node in &self.state.nodes {
            let link = &node.links[client_index];
            confirmed += usize::from(link.counted && link.round == Some(true));
            not_refused += usize::from(link.counted && link.round != Some(false));
        }
        let done = round.done || confirmed >= QUORUM;
        let counts_filled = self.has_mutant(Mutant::CountsFilled);
        if !done && !counts_filled && not_refused < QUORUM {
            return self.end(client_index);
        }
        let mut client = self.state.get(client_index);
        let new_left = if done && !round.done { left.max(LEASE - round.age) } else { left };
        if done && !round.done && client.overlapped {
            return Err("a hold is renewed although another client held the lock meanwhile".to_owned());
        }
        client.phase = Phase::Holding { left: new_left, round: Some(Round { done, ..round }) };
        client.lost_counted_node &= !done;
        *self.state.client(client_index) = client;
        for node_index in 0..NODES {
            let link = self.state.link(node_index, client_index);
            match link.round {
                Some(true) if done => link.counted = true,
                Some(false) if counts_filled => {
                    // With this defect, a filled node counts at once, whatever the other nodes replied.
                    link.round = None;
                    let seq = self.state.nodes[node_index].next_seq(client_index);
                    self.send(node_index, client_index, RequestKind::Fill, seq)?;
                    let lock = self.state.nodes[node_index].lock;
                    if lock.is_some_and(|lock| usize::from(lock.owner) == client_index) {
                        self.state.link(node_index, client_index).counted = true;
                        return self.count_renewal(node_index, client_index, new_left, Round { done, ..round }, true);
                    }
                    self.state.link(node_index, client_index).counted = false;
                }
                Some(false) => {
                    link.counted = false;
                    let is_fill_due = node_index == node || !round.done;
                    if (done || !lost_counted_node) && is_fill_due && link.outbox.len() < 3 {
                        let seq = self.state.nodes[node_index].next_seq(client_index);
                        self.send(node_index, client_index, RequestKind::Fill, seq)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
