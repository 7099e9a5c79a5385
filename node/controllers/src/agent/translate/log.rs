//! Converts the access log settings of an app spec to the proxy's configuration.

use std::sync::Arc;

use flotilla_proxy::config as proxy;
use flotilla_spec as spec;

use super::NodeSettings;

pub(super) fn translate(log: &spec::Log, settings: &NodeSettings) -> Arc<proxy::LogConfig> {
    let spec::Log { format, output, fields, headers, sample, query } = log;
    let named = |field: &spec::LogField| {
        proxy::LogField::ALL.iter().copied().find(|known| known.name() == field.name())
    };
    Arc::new(proxy::LogConfig {
        format: *format,
        to: match output {
            spec::LogOutput::Stdout => proxy::LogTo::Stdout,
            spec::LogOutput::Journal => proxy::LogTo::Journal,
            spec::LogOutput::Nowhere => proxy::LogTo::Nowhere,
            spec::LogOutput::File(name) => proxy::LogTo::File(settings.logs.join(name)),
            spec::LogOutput::SyslogUdp(address) => proxy::LogTo::SyslogUdp(address.clone()),
            spec::LogOutput::SyslogTcp(address) => proxy::LogTo::SyslogTcp(address.clone()),
            spec::LogOutput::SyslogUnix(path) => proxy::LogTo::SyslogUnix(path.into()),
        },
        fields: fields.iter().filter_map(named).collect(),
        headers: headers.iter().map(|name| name.to_ascii_lowercase()).collect(),
        sample: *sample,
        query: *query,
        node: settings.node.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spec_and_the_proxy_have_the_same_log_fields() {
        let fields: Vec<_> = proxy::LogField::ALL.iter().map(|field| field.name()).collect();
        assert_eq!(fields, spec::LogField::WORDS);
    }
}
