//! Changes the files of a certificate directory at random. A running proxy, a restart and a reload must follow a model in
//! which each file is independent of the others.

use std::{collections::BTreeMap, fs, os::unix::fs::symlink, path::Path};

use flotilla_proxy::{
    Proxy,
    model::{CertificateSource, Protocol, TlsSettings},
};
use flotilla_test_tls::Cert;

use crate::support::*;

async fn start(directory: &Path) -> Proxy {
    let (proxy, (mut app, _)) = (proxy_with(|config| config.workers = 1), app(Protocol::Tcp, &[free_addr()]));
    let certificates = vec![CertificateSource::Directory(directory.to_owned())];
    app.ports[0].tls = Some(TlsSettings { certificates, ..TlsSettings::default() });
    proxy.prepare(app).await.unwrap();
    proxy
}

fn hosts(proxy: &Proxy) -> BTreeMap<String, String> {
    proxy.certificates().iter().map(|entry| (entry.name.clone(), entry.facts.hosts[0].clone())).collect()
}

#[tokio::test]
async fn a_broken_file_costs_no_host_its_certificate() {
    let (root, other) = (tempfile::tempdir().unwrap(), Cert::self_signed(&["other.test"]));
    let (directory, mut random) = (root.path(), Random(0x5eed_cafe));
    let write = |path: &Path, content: &str| fs::write(path, content).unwrap();
    write(&directory.join("other.pem"), &other.pem_with_key());
    let running = start(directory).await;
    let (mut served, mut valid) = (hosts(&running), hosts(&running));
    for step in 0..48 {
        let (name, host) = (random.pick(&["a", "b.test"]), format!("v{step}.test"));
        let (cert, change) = (Cert::self_signed(&[&host]), random.below(8));
        let [pem, key, new] =
            ["pem", "key", "new"].map(|extension| directory.join(format!("{name}.{extension}")));
        let _absent = fs::remove_file(&key);
        match change {
            0 | 1 => write(&new, &cert.pem_with_key()),
            2..=4 => write(&new, &cert.pem()),
            5 => symlink("missing", &new).unwrap(),
            _ => write(&new, ""),
        }
        fs::rename(&new, &pem).unwrap();
        match change {
            2 => write(&key, &cert.key_pem()),
            3 => write(&key, &other.key_pem()),
            7 => {
                fs::remove_file(&pem).unwrap();
                served.remove(name);
            }
            _ => {}
        }
        valid.remove(name);
        valid.extend((change <= 2).then(|| (name.to_owned(), host)));
        served.extend(valid.clone());

        running.reload_files().await;
        let restarted = start(directory).await;
        assert_eq!((&hosts(&running), &hosts(&restarted)), (&served, &valid), "step {step}, change {change}");
        let reload = restarted.check_certificate_files(&running.certificate_files());
        assert_eq!(reload.is_ok(), served == valid, "step {step}: {reload:?}");
        restarted.shutdown(TIMEOUT).await;
    }
}
