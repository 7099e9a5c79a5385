//! CPU cost of a static file, from a bundle and from a directory, compared with nginx.
//!
//!     cargo bench -p flotilla-chaos-tests --bench proxies -- files

use std::{
    fs,
    path::Path,
    process::{Command, ExitCode},
    time::Duration,
};

use flotilla_chaos_tests::estimate::Estimate;

use crate::{
    client::Exchange,
    external_load::{browser_headers, h2load_with},
    harness::Harness,
    proxy::{RunningProxy, free_port, generate_certificate, is_installed, program},
    ratio::median,
    row::{load, operations},
    single_port::SinglePortSetup,
};

/// Each is a path below a source, its size, and the number of connections.
const FILES: [(&str, usize, usize); 3] =
    [("/1k", 1 << 10, 64), ("/64k", 64 << 10, 32), ("/10m", 10 << 20, 4)];

pub(crate) fn run(rounds: usize, seconds: f64) -> ExitCode {
    if !is_installed(&["nginx", "-v"]) || !is_installed(&["h2load", "--version"]) {
        println!("SKIPPED files: nginx or h2load is not installed");
        return ExitCode::SUCCESS;
    }
    let (mut harness, duration) = (Harness::new(), Duration::from_secs_f64(seconds));
    println!(
        "| file | client | µs of CPU: bundle | directory | nginx | bundle / nginx | directory / nginx |\n|{}",
        "---|".repeat(7)
    );
    for is_browser in [false, true] {
        let proxies = [
            SinglePortSetup::serve(&[], |setup| flotilla(setup, is_browser, "upload = 'www'")),
            SinglePortSetup::serve(&[], |setup| flotilla(setup, is_browser, "root = 'DIR/www'")),
            SinglePortSetup::serve(&[([127, 0, 0, 1], 9).into()], |setup| nginx(setup, is_browser)),
        ];
        for (path, _, clients) in FILES {
            let mut measure = |proxy: &RunningProxy| {
                let before = proxy.cpu_seconds();
                let result = if is_browser {
                    let url = format!("https://127.0.0.1:{}{path}", proxy.ports.http);
                    let options = [
                        format!("-D{}ms", duration.as_millis()),
                        format!("-c{clients}"),
                        "-m4".to_owned(),
                        url,
                    ];
                    h2load_with(&mut harness, [browser_headers(), options.into()].concat())
                } else {
                    harness.drive(&load(proxy, Exchange::Get(path), clients, None), duration)
                };
                assert_eq!(result.failed, 0, "{:?}", result.first_error);
                (proxy.cpu_seconds() - before) / operations(&result) * 1e6
            };
            let _warm_up = proxies.each_ref().map(&mut measure);
            let mut micros = [const { Vec::new() }; 3];
            for proxy in (0..rounds).flat_map(|round| (round..round + 3).map(|turn| turn % 3)) {
                micros[proxy].push(measure(&proxies[proxy]));
            }
            let [bundle, directory] = [&micros[0], &micros[1]].map(|ours| {
                Estimate::from_samples(
                    ours.iter().zip(&micros[2]).map(|(ours, theirs)| ours / theirs).collect(),
                )
            });
            let medians = micros.each_ref().map(|samples| format!("{:.1}", median(samples))).join(" | ");
            let client = if is_browser { "browser" } else { "cleartext" };
            println!("| {path} | {client} | {medians} | {bundle} | {directory} |");
        }
    }
    ExitCode::SUCCESS
}

fn create_files(directory: &Path) {
    generate_certificate(directory);
    fs::create_dir(directory.join("www")).unwrap();
    for (path, size, _) in FILES {
        fs::write(directory.join("www").join(&path[1..]), vec![b'x'; size]).unwrap();
    }
}

/// Only a cluster has bundles, so this is one of one node, whose control plane counts too.
fn flotilla(setup: &SinglePortSetup<'_>, has_tls: bool, source: &str) -> Command {
    let SinglePortSetup { directory, port, .. } = *setup;
    create_files(directory);
    let tls = if has_tls { ", tls.certificate = { cert = 'DIR/cert.pem', key = 'DIR/key.pem' }" } else { "" };
    let spec = format!(
        "[[app]]\nname = 'web'\nlisten = [{{ port = {port}, protocol = 'http'{tls} }}]
        limits.max_requests_per_connection = 0\nroute = [{{ files.{source} }}]"
    );
    fs::write(directory.join("apps.toml"), spec.replace("DIR", directory.to_str().unwrap())).unwrap();
    let mut command = Command::new(program());
    command.args(["dev", "--nodes", "1", "--api-port", &free_port().to_string()]);
    for (flag, name) in [("--data-dir", "data"), ("--files-root", "www"), ("--app", "apps.toml")] {
        command.arg(flag).arg(directory.join(name));
    }
    command
}

fn nginx(setup: &SinglePortSetup<'_>, has_tls: bool) -> Command {
    create_files(setup.directory);
    let directory = setup.directory.display();
    let directives = format!(
        "sendfile on; tcp_nopush on; open_file_cache max=10; ssl_protocols TLSv1.3;
        ssl_certificate {directory}/cert.pem; ssl_certificate_key {directory}/key.pem;"
    );
    setup.nginx_with(&directives, if has_tls { "ssl http2" } else { "" }, &format!("root {directory}/www;"))
}
