//! Displays rollout progress: redrawn in place on a terminal, and as log lines otherwise.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use flotilla_api::v1::Rollout;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};
use jiff::Timestamp;

use super::render::{Detail, change_log_lines, render_progress, render_summary};
use crate::{
    exit::Failure,
    humanize::clock_time,
    output::{Output, sanitize},
};

/// How often the rollout progress display redraws the elapsed time when nothing else changes.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// Shows the progress of several rollouts at the same time.
pub(super) struct ProgressDisplay {
    output: Output,
    detail: Detail,
    entries: RefCell<BTreeMap<String, DisplayEntry>>,
    /// The progress bars on a terminal; `None` if stderr cannot be animated, or with `--quiet`.
    live: Option<MultiProgress>,
}

struct DisplayEntry {
    rollout: Rollout,
    bar: Option<ProgressBar>,
}

impl ProgressDisplay {
    pub(super) fn new(output: &Output, detail: Detail) -> Self {
        let live = (output.stderr.animate && !output.quiet)
            .then(|| MultiProgress::with_draw_target(ProgressDrawTarget::stderr()));
        Self { output: *output, detail, entries: RefCell::default(), live }
    }

    pub(super) fn update(&self, rollout: &Rollout) {
        let mut entries = self.entries.borrow_mut();
        let before = entries.get(&rollout.app);
        let bar = match (&self.live, before) {
            (None, _) => {
                let time = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
                for line in
                    change_log_lines(before.map(|before| &before.rollout), rollout, &time, self.detail)
                {
                    self.output.note(line);
                }
                None
            }
            (Some(_), Some(DisplayEntry { bar, .. })) => bar.clone(),
            (Some(live), None) => Some(live.add(new_progress_bar())),
        };
        if let Some(bar) = &bar {
            bar.set_prefix(render_summary(rollout, self.output.stderr));
            bar.set_message(sanitize::text(
                &render_progress(rollout, self.output.stderr),
                self.output.stderr,
            ));
        }
        entries.insert(rollout.app.clone(), DisplayEntry { rollout: rollout.clone(), bar });
    }

    /// Removes the progress bar of `app`, and calls `print` to write above the remaining bars.
    pub(super) fn finish(
        &self,
        app: &str,
        print: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if let Some(DisplayEntry { bar: Some(bar), .. }) = self.entries.borrow_mut().remove(app) {
            bar.finish_and_clear();
        }
        match &self.live {
            Some(live) => live.suspend(print),
            None => print(),
        }
    }

    /// Removes all rollout progress bars from the terminal.
    pub(super) fn clear(&self) {
        for (_, entry) in std::mem::take(&mut *self.entries.borrow_mut()) {
            if let Some(bar) = entry.bar {
                bar.finish_and_clear();
            }
        }
    }
}

fn new_progress_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("{prefix}   {clock}\n{msg}")
        .expect("the template is a constant")
        .with_key("clock", |state: &ProgressState, out: &mut dyn std::fmt::Write| {
            // On a write error, the elapsed time is omitted.
            out.write_str(&clock_time(state.elapsed())).ok();
        });
    let bar = ProgressBar::new_spinner().with_style(style);
    bar.enable_steady_tick(REDRAW_INTERVAL);
    bar
}
