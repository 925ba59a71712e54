//! A `synchronous_standby_names` that the administrator has set.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedStandbys {
    /// For how many members commits wait, besides the other standbys that are connected now.
    pub count: usize,
    /// The members that count; `None`: all.
    pub members: Option<Vec<u32>>,
    /// Whether it names other standbys, which may follow the primary by themselves.
    pub names_others: bool,
    /// Whether `count` would be higher without the leader of the other site.
    pub needs_site: bool,
}

impl NamedStandbys {
    /// `connected` has the `application_name` of each standby of the server.
    pub fn parse(setting: &str, connected: &[&str]) -> NamedStandbys {
        let (head, list) = setting.split_once('(').unwrap_or(("", setting));
        let count = head.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap_or(1_usize);
        let plain = |name: &str| name.trim_matches([' ', '"', ')']).to_lowercase();
        let names = Vec::from_iter(list.split(',').map(plain));
        let id = |name: &str| name.strip_prefix("pgraft_")?.parse::<u32>().ok();
        let has_all = names.iter().any(|name| name == "*");
        let others = connected.iter().filter(|name| id(name).is_none());
        let others =
            Vec::from_iter(others.filter(|name| has_all || names.contains(&name.to_lowercase())));
        NamedStandbys {
            count: count.saturating_sub(others.len()),
            needs_site: others.contains(&&"pgraft_site") && others.len() <= count,
            members: (!has_all).then(|| names.iter().filter_map(|name| id(name)).collect()),
            names_others: names.iter().any(|name| name != "*" && id(name).is_none()),
        }
    }

    pub fn includes(&self, member: u32) -> bool {
        self.members.as_ref().is_none_or(|members| members.contains(&member))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_the_setting_are_read() {
        for (setting, count, members, names_others) in [
            ("pgraft_2", 1, Some(vec![2]), false),
            ("PGRAFT_2,\"pgraft_3\"", 1, Some(vec![2, 3]), false),
            ("2(pgraft_1, pgraft_2, report)", 2, Some(vec![1, 2]), true),
            ("first 2 ( pgraft_1 , \"Barman\" )", 1, Some(vec![1]), true),
            ("barman", 0, Some(vec![]), true),
            ("ANY 3 (*)", 2, None, false),
        ] {
            let expected = NamedStandbys { count, members, names_others, needs_site: false };
            assert_eq!(NamedStandbys::parse(setting, &["pgraft_2", "barman"]), expected);
        }
        assert!(NamedStandbys::parse("*", &["pgraft_site"]).needs_site);
        assert!(!NamedStandbys::parse("*", &["pgraft_site", "barman"]).needs_site);
    }
}
