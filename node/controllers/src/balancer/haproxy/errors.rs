//! Finds the commands that HAProxy rejected, and reports its error messages with hints. Performs no I/O.

/// Prefixes of HAProxy runtime API responses that indicate success.
const SUCCESS_PREFIXES: [&str; 5] =
    ["IP changed from", "no need to change", "nothing changed", "port changed from", "New server registered"];

/// Substrings of error messages from HAProxy's runtime API, each with a hint that tells the user how to fix the error.
const HINTS: [(&str, &str); 4] = [
    ("No such backend", "add it to the HAProxy configuration, or set the backend name with `--backend`"),
    (
        "must use a dynamic load balancing",
        "no slot is free, and this algorithm does not support adding servers: use a larger `server-template`",
    ),
    (
        "current server address family",
        "the slots need an initial address: add `init-addr last,192.0.2.1` to their `server-template`",
    ),
    ("Permission denied", "the `stats socket` needs `level admin`"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CommandError {
    command: String,
    response: String,
}

impl CommandError {
    /// Returns the HAProxy backend that the failed command refers to, taken from the third word of `set server
    /// BACKEND/SERVER …` and similar commands.
    pub(super) fn backend(&self) -> &str {
        backend(&self.command)
    }

    /// Whether the HAProxy command failed because the backend's static balancing algorithm rejects weight changes.
    pub(super) fn is_static_weight_error(&self) -> bool {
        self.response.contains("static LB algorithm")
    }
}

fn backend(command: &str) -> &str {
    let server = command.split(' ').nth(2).unwrap_or_default();
    server.split_once('/').map_or(server, |(backend, _)| backend)
}

/// Returns the commands that failed in one line sent to HAProxy's runtime API, with their responses. Each response ends
/// with an empty line, except after a rejected `add server`, where HAProxy omits it.
pub(super) fn parse(commands: &[String], responses: &str) -> Vec<CommandError> {
    let mut failures = Vec::new();
    let mut lines = responses.lines().peekable();
    for command in commands {
        let is_one_line = command.starts_with("add server");
        let mut response: Vec<&str> = Vec::new();
        while let Some(line) = lines.next_if(|line| !line.is_empty() && (!is_one_line || response.is_empty()))
        {
            response.push(line);
        }
        let _end = lines.next_if(|line| line.is_empty());
        let Some(first) = response.first() else { continue };
        if !SUCCESS_PREFIXES.iter().any(|done| first.starts_with(done)) {
            failures.push(CommandError { command: command.clone(), response: response.join(" ") });
        }
    }
    failures
}

/// Describes failed HAProxy commands, with one line per cause, however many servers are affected.
pub(super) fn problems(failures: &[CommandError]) -> Vec<String> {
    let mut problems: Vec<String> = Vec::new();
    for failure in failures {
        let response = failure.response.trim_end_matches('.');
        // After a failed `add server`, the following commands fail with "No such server"; do not report those.
        let is_root_cause =
            |other: &CommandError| other.backend() == failure.backend() && !other.is_missing_server_error();
        if failure.is_missing_server_error() && failures.iter().any(is_root_cause) {
            continue;
        }
        let problem = match HINTS.iter().find(|(part, _)| response.contains(part)) {
            Some((_, hint)) => format!("backend {}: {response}: {hint}", failure.backend()),
            None => format!("{}: {response}", failure.command),
        };
        if !problems.contains(&problem) {
            problems.push(problem);
        }
    }
    problems
}

impl CommandError {
    fn is_missing_server_error(&self) -> bool {
        self.response.starts_with("No such server")
    }
}

/// Called for an HAProxy runtime API command that was sent but had no effect. Returns true if no error in `failures`
/// concerns the command's backend, so that the reason is unknown.
pub(super) fn is_unexplained(failures: &[CommandError], command: &str) -> bool {
    failures.iter().all(|failure| failure.backend() != backend(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that error responses, as returned by HAProxy 2.6.12 and 3.5, are matched to the commands that caused
    /// them.
    #[test]
    fn haproxy_errors_are_matched_to_their_commands() {
        let commands = ["set server web/s1 addr 127.0.0.5 port 8080", "set server web/s1 state ready"];
        let commands = commands.map(str::to_owned);
        for (responses, failures) in [
            ("IP changed from '127.0.0.1' to '127.0.0.5' by 'stats socket command'\n\n\n", &[][..]),
            ("no need to change the addr by 'stats socket command'\n\n\n", &[]),
            ("nothing changed\n\n\n", &[]),
            ("No such server.\n\nNo such server.\n\n", &[0, 1]),
            ("\nPermission denied\n\n", &[1]),
            ("", &[]),
        ] {
            let parsed = parse(&commands, responses);
            let index_of =
                |parsed: &CommandError| commands.iter().position(|command| *command == parsed.command);
            assert_eq!(
                parsed.iter().filter_map(index_of).collect::<Vec<_>>(),
                failures,
                "{responses:?}: {parsed:?}"
            );
        }
    }

    #[test]
    fn errors_with_the_same_cause_become_one_problem_with_a_hint() {
        let add = |backend: &str, node: u8| {
            [
                format!("add server {backend}/flotilla-n{node} 10.0.0.{node}:80 weight 100 check"),
                format!("enable health {backend}/flotilla-n{node}"),
                format!("enable server {backend}/flotilla-n{node}"),
            ]
        };
        let commands: Vec<String> = (1..=3).flat_map(|node| add("be_web", node)).collect();
        let per_server = "No such backend.\nNo such backend.\n\nNo such backend.\n\n";
        let failures = parse(&commands, &per_server.repeat(3));
        assert_eq!(failures.len(), 9, "{failures:?}");
        let hint = "add it to the HAProxy configuration, or set the backend name with `--backend`";
        assert_eq!(problems(&failures), [format!("backend be_web: No such backend: {hint}")]);
        assert!(!is_unexplained(&failures, &commands[4]) && is_unexplained(&failures, &add("mail", 1)[0]));

        for end in ["\n", "\n\n"] {
            let add = format!("Backend must use a dynamic load balancing to support dynamic servers.{end}");
            let failures = parse(&commands[..3], &format!("{add}No such server.\n\nNo such server.\n\n"));
            assert_eq!((failures.len(), problems(&failures).len()), (3, 1), "{failures:?}");
            assert!(problems(&failures)[0].contains("use a larger `server-template`"), "{failures:?}");
        }
    }
}
