//! The rules by which a pool with `balance = "failover"` picks its one server. Performs no I/O.
//!
//! A proxy on its own applies [`choose`] to its own checks. In a cluster the leader applies it to the checks of all
//! nodes, and each node [follows](follow) the result.

/// Names a server in the same way on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// As written in the spec.
    pub target: String,
    /// Empty while the first lookup of the target is pending.
    pub address: String,
}

/// The state of a server, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Up,
    /// It is up, but may not take the traffic from a working server yet.
    Rising,
    Unchecked,
    /// It fails its check, or is a primary that another one supersedes.
    Down,
    Drained,
}

/// A failover pool as one proxy sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub pool: String,
    /// The preferred server comes first.
    pub servers: Vec<(Server, State)>,
    /// Whether traffic returns to an earlier server that recovers.
    pub failback: bool,
    /// The server that gets new sessions; `None` while they are refused.
    pub active: Option<Server>,
}

impl State {
    pub fn is_up(self) -> bool {
        matches!(self, Self::Up | Self::Rising)
    }

    /// Whether traffic must leave the server.
    pub fn is_out(self) -> bool {
        matches!(self, Self::Down | Self::Drained)
    }
}

impl Status {
    pub fn lists(&self, server: &Server) -> bool {
        position(&self.servers, server).is_some()
    }

    /// Returns the state here of a server that another node has named; `None` if the pool has nothing of its target.
    pub fn state_of(&self, server: &Server) -> Option<State> {
        find(&self.servers, server).map(|index| self.servers[index].1)
    }
}

/// Returns the index of the server that gets the traffic. `current` had it last.
pub fn choose(states: &[State], current: Option<usize>, failback: bool) -> Option<usize> {
    let wanted = match current.filter(|index| !states[*index].is_out()) {
        Some(index) => {
            states[..index].iter().position(|state| failback && matches!(state, State::Up | State::Unchecked))
        }
        None => states.iter().position(|state| !state.is_out()),
    };
    wanted.into_iter().chain(current).find(|index| states[*index].is_up())
}

/// Returns the index of the server that a node uses while the fleet has `chosen` one.
///
/// `own` is what the node would [`choose`], and `fallback` what it may use if the chosen server fails. That must be
/// `None` while there is a leader, because the server may fail only here. A drain is the same on all nodes, so a node
/// need not refuse clients until the leader has reacted to one.
pub fn follow(
    servers: &[(Server, State)],
    chosen: &Server,
    own: Option<usize>,
    fallback: Option<usize>,
) -> Option<usize> {
    let equivalent = own.filter(|own| servers[*own].0.target == chosen.target);
    let Some(index) = position(servers, chosen).or(equivalent).or_else(|| find(servers, chosen)) else {
        return fallback;
    };
    match servers[index].1 {
        State::Up | State::Rising => Some(index),
        State::Unchecked => None,
        State::Down => fallback,
        State::Drained => own,
    }
}

/// Returns the index of `server`, or else of the best one of its target: a name may resolve differently on each node.
pub fn find(servers: &[(Server, State)], server: &Server) -> Option<usize> {
    let of_target = (0..servers.len()).filter(|index| servers[*index].0.target == server.target);
    position(servers, server).or_else(|| of_target.min_by_key(|index| servers[*index].1.is_out()))
}

fn position(servers: &[(Server, State)], server: &Server) -> Option<usize> {
    servers.iter().position(|(one, _)| one.address == server.address && !one.address.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `+` is up, `~` rising, `-` down, `x` drained and `?` unchecked.
    fn states(text: &str) -> Vec<State> {
        Vec::from_iter(text.chars().map(|state| match state {
            '+' => State::Up,
            '~' => State::Rising,
            '-' => State::Down,
            'x' => State::Drained,
            _ => State::Unchecked,
        }))
    }

    #[test]
    fn the_first_server_that_is_up_is_chosen_once_all_before_it_are_known_to_be_down() {
        // The last two columns are with and without failback.
        for (text, current, expected) in [
            ("", None, [None, None]),
            ("++", None, [Some(0), Some(0)]),
            ("-++", Some(0), [Some(1), Some(1)]),
            ("x++", Some(0), [Some(1), Some(1)]),
            ("--", Some(0), [None, None]),
            ("?+", None, [None, None]),
            ("-?+", Some(0), [None, None]),
            ("?+", Some(1), [Some(1), Some(1)]),
            ("++", Some(1), [Some(0), Some(1)]),
            ("+?", Some(1), [Some(0), None]),
            ("+-+", Some(1), [Some(0), Some(0)]),
            ("~+", None, [Some(0), Some(0)]),
            ("~+", Some(0), [Some(0), Some(0)]),
            ("~~", Some(1), [Some(1), Some(1)]),
            ("~?", Some(1), [None, None]),
            ("~-", Some(1), [Some(0), Some(0)]),
        ] {
            let chosen = [true, false].map(|failback| choose(&states(text), current, failback));
            assert_eq!(chosen, expected, "{text} after {current:?}");
        }
    }

    #[test]
    fn a_node_with_a_leader_leaves_the_chosen_server_only_if_it_is_drained() {
        // The letter is the target.
        let server = |name: &str| Server { target: name[..1].to_owned(), address: name[1..].to_owned() };
        // The last two columns are with and without a leader.
        for (text, chosen, expected) in [
            ("+++", "b3", [Some(2), Some(2)]),
            ("++~", "b3", [Some(2), Some(2)]),
            ("++?", "b3", [None, None]),
            ("++-", "b3", [None, Some(0)]),
            ("++x", "b3", [Some(0), Some(0)]),
            ("+++", "c4", [None, Some(0)]),
            ("+++", "c3", [Some(2), Some(2)]),
            ("+-+", "b4", [Some(2), Some(2)]),
            ("+--", "b4", [None, Some(0)]),
        ] {
            let own = choose(&states(text), None, true);
            let servers = Vec::from_iter(["a1", "b2", "b3"].map(server).into_iter().zip(states(text)));
            let used = [None, own].map(|fallback| follow(&servers, &server(chosen), own, fallback));
            assert_eq!(used, expected, "{text} with {chosen}");
        }
    }
}
