//! `flotilla app plan`: shows what an apply would change, and on which nodes and ports.

use flotilla_api::{
    state::ChangeClass,
    v1::{AppChange, AppPlan, FieldChange, PlanAppsReply, PlanAppsRequest, Sender, app_changed::Outcome},
};
use flotilla_spec::Specs;
use serde_json::{Value, json};

use super::{apply, modules};
use crate::{
    client::{Client, fleet},
    exit::{Exit, Failure},
    globals::GlobalArgs,
    json, migration, spec_file,
    style::Style,
};

/// Show what an apply would change, and on which nodes and ports
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  flotilla app plan -f web.toml
  flotilla app plan -f apps/ --exit-code      exit with 10 if something would change (for scripts)
  flotilla --context fra,ams app plan -f web.toml")]
pub(crate) struct Args {
    /// Spec file (TOML, YAML or JSON), directory of spec files, or - for stdin; may be repeated
    #[arg(short, long, value_name = "FILE|DIR|-", required = true)]
    file: Vec<String>,
    /// Exit with 10 when changes are pending
    #[arg(long)]
    exit_code: bool,
}

/// What an apply would change.
pub(crate) struct Plan {
    pub(crate) reply: PlanAppsReply,
    /// The ACME directory, if `[acme]` differs from the stored settings.
    pub(super) new_acme: Option<String>,
}

impl Plan {
    fn is_pending(&self) -> bool {
        self.new_acme.is_some()
            || !self.reply.changed_ports.is_empty()
            || self.reply.apps.iter().any(has_changes)
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "cluster": self.reply.cluster,
            "index": self.reply.index,
            "apps": json::list(&self.reply.apps, json::plan),
            "appsUnchanged": self.reply.apps_unchanged,
            "portsChanged": self.reply.changed_ports,
            "acmeChanged": self.new_acme.is_some(),
        })
    }

    pub(super) fn render(&self, style: Style) -> String {
        let acme = |directory| format!("{} [acme]   new settings for {directory}\n", style.yellow("~"));
        let port =
            |port| format!("{} [[port]] {port}   new settings, on all nodes at once\n", style.yellow("~"));
        let settings = self.new_acme.iter().map(acme).chain(self.reply.changed_ports.iter().map(port));
        settings.chain([render(&self.reply, style)]).collect()
    }

    pub(crate) fn print(&self, globals: &GlobalArgs) -> Result<(), Failure> {
        globals.output.emit("Plan", || self.to_json(), |style| self.render(style))
    }
}

pub(crate) async fn run(args: Args, globals: &GlobalArgs) -> Result<Exit, Failure> {
    let specs = spec_file::read_all(&args.file, &globals.output)?;
    spec_file::warn(&specs, &globals.output);
    let changes = apply::changes_of(&specs, None)?;
    if !globals.has_regions() {
        let pending = show(&globals.client(), globals, &args.file, changes, &specs).await?;
        return Ok(if args.exit_code && pending { Exit::Pending } else { Exit::Done });
    }
    // A plan changes nothing, so a region that fails does not stop the others.
    let (mut failed, mut pending) = (None, Vec::new());
    for region in globals.regions() {
        globals.output.note(format!("region {}", region.name));
        match fetch(&region.globals.client(), changes.clone(), &specs, Sender::User).await {
            Ok(plan) => {
                plan.print(globals)?;
                pending.extend(plan.is_pending().then_some(region.name));
            }
            Err(failure) => {
                globals.output.error(&failure);
                failed = failed.or(Some(failure.exit));
            }
        }
    }
    if !pending.is_empty() {
        let files: String = args.file.iter().map(|file| format!(" -f {file}")).collect();
        globals
            .output
            .note(format!("Apply with:  flotilla --context {} app apply{files}", pending.join(",")));
    }
    Ok(failed.unwrap_or(if args.exit_code && !pending.is_empty() { Exit::Pending } else { Exit::Done }))
}

/// Prints the changes that applying the app specs would make, and returns whether there are any.
pub(crate) async fn show(
    client: &Client,
    globals: &GlobalArgs,
    files: &[String],
    apps: Vec<AppChange>,
    specs: &Specs,
) -> Result<bool, Failure> {
    let plan = fetch(client, apps, specs, Sender::User).await?;
    plan.print(globals)?;
    let pending = plan.reply.apps.iter().filter(|plan| has_changes(plan)).count();
    if pending > 0 {
        globals.output.note(apply_hint(&plan.reply, files, pending));
    }
    Ok(plan.is_pending())
}

pub(crate) async fn fetch(
    client: &Client,
    apps: Vec<AppChange>,
    specs: &Specs,
    sender: Sender,
) -> Result<Plan, Failure> {
    migration::check_may_send_specs(client).await?;
    let acme = specs.acme.as_ref().and_then(|acme| serde_json::to_vec(acme).ok()).unwrap_or_default();
    let request = PlanAppsRequest {
        apps,
        modules: modules::pending(&specs.modules),
        sender: sender.into(),
        acme,
        ports: flotilla_spec::Port::to_json(&specs.ports),
    };
    let reply = client.read(async |channel| fleet(channel).plan_apps(request.clone()).await).await?;
    let new_acme = specs.acme.as_ref().filter(|_| reply.changes_acme).map(|acme| acme.directory.clone());
    Ok(Plan { reply, new_acme })
}

fn render(reply: &PlanAppsReply, style: Style) -> String {
    let mut lines = Vec::new();
    for plan in &reply.apps {
        lines.push(render_heading(plan, reply, style));
        let width = plan.changes.iter().map(|change| change.field.chars().count()).max().unwrap_or(0);
        lines.extend(plan.changes.iter().map(|change| render_field(change, width, style)));
        lines.extend(render_nodes(plan));
        if !plan.rollout.is_empty() {
            lines.push(format!("  rollout   {}", plan.rollout));
        }
        lines.extend(plan.warnings.iter().map(|warning| format!("{} {warning}", style.yellow("!"))));
    }
    let pending = reply.apps.iter().filter(|plan| has_changes(plan)).count();
    let noun = if pending == 1 { "app changes" } else { "apps change" };
    lines.push(format!("{pending} {noun}, {} unchanged.", reply.apps_unchanged));
    lines.join("\n")
}

fn render_heading(plan: &AppPlan, reply: &PlanAppsReply, style: Style) -> String {
    let app = style.bold(&plan.app);
    let against = style.dim(&format!("(against {}, index {})", reply.cluster, reply.index));
    match plan.outcome() {
        Outcome::Created => format!("{} {app}   new   {against}", style.green("+")),
        Outcome::Deleted => format!("{} {app}   deleted   {against}", style.red("-")),
        Outcome::Unchanged => format!("= {app}   version {}, unchanged   {against}", plan.version_before),
        Outcome::Changed | Outcome::Unspecified => format!(
            "{} {app}   version {} → {}   {against}",
            style.yellow("~"),
            plan.version_before,
            plan.version_after
        ),
    }
}

fn render_field(change: &FieldChange, width: usize, style: Style) -> String {
    let field = format!("{:width$}", change.field);
    match (change.before.as_str(), change.after.as_str()) {
        ("", after) => format!("    {field}   {}", style.green(&format!("+ {after}"))),
        (before, "") => format!("    {field}   {}", style.red(&format!("- {before}"))),
        (before, after) => format!("    {field}   {before} → {after}"),
    }
}

/// Renders the node list of `flotilla app plan`: one line per group of nodes on which applying the spec would cause the
/// same kind of change and use the same ports.
fn render_nodes(plan: &AppPlan) -> Vec<String> {
    let mut groups: Vec<(&str, &[u32], Vec<&str>)> = Vec::new();
    let mut nodes: Vec<_> = plan.nodes.iter().collect();
    nodes.sort_by_key(|node| &node.node);
    for node in nodes {
        match groups.iter_mut().find(|(class, ports, _)| *class == node.change_class && *ports == node.ports)
        {
            Some((_, _, names)) => names.push(&node.node),
            None => groups.push((&node.change_class, &node.ports, vec![&node.node])),
        }
    }
    let line = |(class, ports, names): (&str, &[u32], Vec<&str>)| {
        let ports = ports.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
        let noun = if ports.contains(',') { "ports" } else { "port" };
        let on = if ports.is_empty() { String::new() } else { format!("; {noun} {ports}") };
        format!("  {}   {}{on}", names.join(" "), describe_class(class))
    };
    groups.into_iter().map(line).collect()
}

/// Describes in words how applying an app spec affects a node.
fn describe_class(class: &str) -> &'static str {
    match ChangeClass::parse(class) {
        Some(ChangeClass::InPlace) => "update in place, no connections close",
        Some(ChangeClass::Socket) => "change socket options, no connections close",
        Some(ChangeClass::Address) => "bind the new address, then drain and close the old one",
        Some(ChangeClass::OpenPorts) => "bind a port",
        Some(ChangeClass::ClosePorts) => "drain and close a port",
        Some(ChangeClass::New) => "add the app",
        Some(ChangeClass::Leave) => "remove the app",
        Some(ChangeClass::MovePorts) => "bind a port, drain and close a port",
        None => "update the app",
    }
}

fn has_changes(plan: &AppPlan) -> bool {
    plan.outcome() != Outcome::Unchanged
}

fn apply_hint(reply: &PlanAppsReply, files: &[String], pending: usize) -> String {
    let reads_stdin = files.iter().any(|file| file == "-");
    let files: String = files.iter().map(|file| format!(" -f {file}")).collect();
    match reply.apps.as_slice() {
        _ if reads_stdin => format!("Apply with:  flotilla app apply{files}   ({pending} to change)"),
        [plan] => {
            format!(
                "Apply exactly this with:  flotilla app apply{files} --if-version {}",
                plan.version_before
            )
        }
        _ => format!("Apply with:  flotilla app apply{files}"),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_api::v1::NodePlan;

    use super::*;

    fn change(field: &str, before: &str, after: &str) -> FieldChange {
        FieldChange { field: field.to_owned(), before: before.to_owned(), after: after.to_owned() }
    }

    fn node(name: &str, class: &str, ports: &[u32]) -> NodePlan {
        NodePlan { node: name.to_owned(), change_class: class.to_owned(), ports: ports.to_owned() }
    }

    #[test]
    fn a_plan_names_fields_nodes_and_warnings() {
        let reply = PlanAppsReply {
            changes_acme: false,
            changed_ports: Vec::new(),
            apps: vec![AppPlan {
                app: "web".to_owned(),
                outcome: Outcome::Changed.into(),
                version_before: 12,
                version_after: 13,
                changes: vec![
                    change("balance.policy", "p2c", "round_robin"),
                    change("targets[2]", "", "10.0.0.13:3000"),
                    change("timeouts.connect", "30s", ""),
                ],
                nodes: vec![
                    node("n1", "C0", &[8080, 443]),
                    node("n2", "C0", &[8080, 443]),
                    node("n3", "C3+C4", &[9000]),
                ],
                warnings: vec!["node n3 is down".to_owned()],
                rollout: "canary on 1 node, 10 % -> 100 %".to_owned(),
            }],
            apps_unchanged: 14,
            index: 18442,
            cluster: "fra".to_owned(),
        };
        let expected = "\
~ web   version 12 → 13   (against fra, index 18442)
    balance.policy     p2c → round_robin
    targets[2]         + 10.0.0.13:3000
    timeouts.connect   - 30s
  n1 n2   update in place, no connections close; ports 8080, 443
  n3   bind a port, drain and close a port; port 9000
  rollout   canary on 1 node, 10 % -> 100 %
! node n3 is down
1 app changes, 14 unchanged.";
        assert_eq!(render(&reply, Style::PLAIN), expected);
        assert_eq!(
            apply_hint(&reply, &["web.toml".to_owned()], 1),
            "Apply exactly this with:  flotilla app apply -f web.toml --if-version 12"
        );
    }

    #[test]
    fn an_unchanged_app_is_shown_as_unchanged() {
        let plan = AppPlan {
            app: "web".to_owned(),
            outcome: Outcome::Unchanged.into(),
            version_before: 3,
            version_after: 3,
            ..AppPlan::default()
        };
        let reply = PlanAppsReply {
            apps: vec![plan],
            apps_unchanged: 1,
            index: 7,
            cluster: "dev".to_owned(),
            changes_acme: false,
            changed_ports: Vec::new(),
        };
        assert_eq!(
            render(&reply, Style::PLAIN),
            "= web   version 3, unchanged   (against dev, index 7)\n0 apps change, 1 unchanged."
        );
    }
}
