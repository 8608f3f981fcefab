//! Recognizes a cloud by the machine's DMI data, which contacts nothing.

use std::{fs, path::Path};

pub(super) const FOLDER: &str = "/sys/class/dmi/id";

/// The file, the start of its text, and the cloud. These are the marks that cloud-init looks for.
const MARKS: [(&str, &str, &str); 4] = [
    ("sys_vendor", "Amazon EC2", "aws"),
    // Instances on Xen.
    ("product_serial", "ec2", "aws"),
    ("product_name", "Google Compute Engine", "gcp"),
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", "azure"),
];

/// The value of `elastic.preemption_notice` for the machine with this DMI folder.
pub(super) fn cloud(folder: &Path) -> Option<&'static str> {
    MARKS.into_iter().find_map(|(file, mark, cloud)| {
        fs::read_to_string(folder.join(file)).ok()?.starts_with(mark).then_some(cloud)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clouds_are_told_from_other_machines_of_their_makers() {
        for (file, text, expected) in [
            ("sys_vendor", "Amazon EC2\n", Some("aws")),
            ("product_name", "Google Compute Engine\n", Some("gcp")),
            ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77\n", Some("azure")),
            ("sys_vendor", "Microsoft Corporation\n", None),
            ("sys_vendor", "Google\n", None),
        ] {
            let folder = tempfile::tempdir().unwrap();
            fs::write(folder.path().join(file), text).unwrap();
            assert_eq!(cloud(folder.path()), expected, "{text}");
        }
    }
}
