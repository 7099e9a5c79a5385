//! Finds the path by which a process was started, without resolving symbolic links, so that an upgrade starts whatever
//! that path points to at the time. `/proc/PID/exe` does not work for this, because its links were resolved at startup.

use std::{
    env,
    ffi::OsString,
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

/// The command, working directory and `PATH` with which this process was started. A binary upgrade uses them to find
/// the executable to run.
struct Invocation {
    /// The command by which the process was started (`argv[0]`).
    command: PathBuf,
    /// The working directory in which the process was started.
    directory: PathBuf,
    /// The value of `PATH` with which the process was started.
    search_path: OsString,
}

impl Invocation {
    /// The absolute paths that the process's command (`argv[0]`) may resolve to, in the order in which execvp(3) tries
    /// them.
    fn candidates(&self) -> Vec<PathBuf> {
        if self.command.as_os_str().as_bytes().contains(&b'/') {
            return vec![self.directory.join(&self.command)];
        }
        env::split_paths(&self.search_path)
            .map(|entry| self.directory.join(entry).join(&self.command))
            .collect()
    }
}

/// The path by which this process was started. Must be called at startup, while that path still points to the running
/// binary.
pub(crate) fn current() -> PathBuf {
    let invocation = Invocation {
        command: env::args_os().next().unwrap_or_default().into(),
        directory: logical_current_dir().unwrap_or_default(),
        search_path: env::var_os("PATH").unwrap_or_default(),
    };
    // A parent process can put anything into `argv[0]`.
    let path =
        invocation.candidates().into_iter().find(|path| is_same_file(path, Path::new("/proc/self/exe")));
    path.or_else(|| env::current_exe().ok()).unwrap_or_else(|| "flotilla".into())
}

/// Makes the path of an existing file absolute without resolving symbolic links.
pub(crate) fn absolute(path: &Path) -> io::Result<PathBuf> {
    fs::metadata(path)?;
    if path.is_absolute() { Ok(path.to_owned()) } else { Ok(logical_current_dir()?.join(path)) }
}

/// Returns the working directory without resolving the symbolic links in its path, as `pwd -L` prints it.
fn logical_current_dir() -> io::Result<PathBuf> {
    let logical = env::var_os("PWD").map(PathBuf::from);
    let logical = logical.filter(|path| path.is_absolute() && is_same_file(path, Path::new(".")));
    logical.map_or_else(env::current_dir, Ok)
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let id = |path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    id(one).is_some_and(|one| Some(one) == id(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_looked_up_as_a_shell_does() {
        for (command, expected) in [
            ("/opt/current/flotilla", &["/opt/current/flotilla"][..]),
            ("current/flotilla", &["/srv/current/flotilla"]),
            ("./flotilla", &["/srv/flotilla"]),
            ("flotilla", &["/usr/bin/flotilla", "/srv/bin/flotilla", "/srv/flotilla"]),
        ] {
            let invocation = Invocation {
                command: command.into(),
                directory: "/srv".into(),
                search_path: "/usr/bin:bin:".into(),
            };
            assert_eq!(
                invocation.candidates(),
                expected.iter().map(Path::new).collect::<Vec<_>>(),
                "{command}"
            );
        }
    }
}
