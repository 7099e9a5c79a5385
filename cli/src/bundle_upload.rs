//! Uploads a bundle, and waits until a majority of the nodes has it.

use std::{io, time::Duration};

use flotilla_api::v1::{PutBundleReply, PutBundleRequest, bundles_client::BundlesClient};
use flotilla_spec::BundleId;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, sleep};

use crate::{
    client::Client,
    exit::{Exit, Failure},
    globals::GlobalArgs,
    humanize::bytes,
    output::Output,
};

/// Parts grow while they take less than [`PART_TIME`], so that a slow link misses no timeout and a long one is filled.
const PART_BYTES: [u64; 2] = [32 << 10, 2 << 20];
const PART_TIME: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Between two lines of progress without a terminal.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// `read` fills a buffer with the bundle from an offset on.
pub(crate) async fn upload(
    globals: &GlobalArgs,
    client: &Client,
    id: BundleId,
    name: &str,
    read: &dyn Fn(&mut [u8], u64) -> io::Result<()>,
) -> Result<(), Failure> {
    let put = async |offset, data| {
        let request = PutBundleRequest { bundle: id.to_string(), offset, data };
        let call = async |channel| BundlesClient::new(channel).put_bundle(request.clone()).await;
        client.write(globals.request_timeout(), call).await
    };
    let mut reply = put(0, Vec::new()).await?;
    if reply.complete {
        return Ok(());
    }
    let (mut progress, mut part_bytes) = (Progress::new(globals.output, name, id.size), PART_BYTES[0]);
    let mut advanced_at = Instant::now();
    while !reply.complete {
        progress.show(&reply);
        let mut data =
            vec![0; usize::try_from(id.size.saturating_sub(reply.stored).min(part_bytes)).unwrap_or(0)];
        read(&mut data, reply.stored).map_err(|error| Failure::new(Exit::Failed, error.to_string()))?;
        if data.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        let (started, next) = (Instant::now(), put(reply.stored, data).await?);
        let next_bytes = if started.elapsed() < PART_TIME { part_bytes * 2 } else { part_bytes / 2 };
        part_bytes = next_bytes.clamp(PART_BYTES[0], PART_BYTES[1]);
        if next.stored > reply.stored || next.replicated > reply.replicated {
            advanced_at = Instant::now();
        } else if advanced_at.elapsed() > globals.request_timeout() {
            let message =
                format!("the upload of {name} has stalled: a majority has {}", bytes(next.replicated));
            return Err(Failure::new(Exit::Failed, message)
                .code("E0531")
                .help("check `flotilla status`, and try again"));
        }
        reply = next;
    }
    drop(progress);
    globals.output.note(format!("uploaded {name}: {}", bytes(id.size)));
    Ok(())
}

struct Progress<'a> {
    output: Output,
    name: &'a str,
    size: u64,
    bar: Option<ProgressBar>,
    noted_at: Instant,
}

impl<'a> Progress<'a> {
    fn new(output: Output, name: &'a str, size: u64) -> Self {
        let style = ProgressStyle::with_template("{msg} {bar:24}").expect("a valid template");
        let bar = || ProgressBar::new(size).with_style(style).with_finish(ProgressFinish::AndClear);
        Self {
            output,
            name,
            size,
            bar: (output.stderr.animate && !output.quiet).then(bar),
            noted_at: Instant::now(),
        }
    }

    fn show(&mut self, reply: &PutBundleReply) {
        let (step, done) = match reply.stored < self.size {
            true => ("uploading", reply.stored),
            false => ("replicating", reply.replicated),
        };
        let text = format!("{step} {}: {} of {}", self.name, bytes(done), bytes(self.size));
        if let Some(bar) = &self.bar {
            bar.set_position(done);
            bar.set_message(text);
        } else if self.noted_at.elapsed() >= NOTE_INTERVAL {
            self.noted_at = Instant::now();
            self.output.note(text);
        }
    }
}
