//! Adapts the fine-tuning starter to data with preference pairs or images.

use std::path::Path;

use super::print;

const DPO: &str = "\
[dpo]
enable = true
beta = 0.1  # higher keeps the model closer to the one that it starts from
loss_type = \"sigmoid\"  # or any other of TRL's, such as \"ipo\"

";

#[derive(Clone, Copy, Default)]
pub(super) struct Kind {
    dpo: bool,
    images: bool,
}

impl Kind {
    /// What the first record of `data` calls for. Data that is not on this machine is not read.
    pub(super) fn of(model: &str, data: &str, asks_for_dpo: bool) -> Self {
        let path = Some(Path::new(data)).filter(|path| path.is_file() || path.is_dir());
        let traits = path.and_then(prepare::examples::traits).unwrap_or_default();
        let dpo = asks_for_dpo || traits.has_pair && !traits.has_answer;
        if dpo {
            print("the job trains on preference pairs, with DPO\n");
        } else if traits.has_pair {
            print("the job trains on the records' answers; for DPO on their pairs, add --dpo\n");
        }
        Self { dpo, images: traits.has_images && takes_images(model) }
    }

    /// DPO often follows a fine-tune of the same starter, so it has a file and a folder of its own.
    pub(super) fn file(self) -> &'static str {
        if self.dpo { "dpo.toml" } else { "finetune.toml" }
    }

    pub(super) fn needs_trl(self) -> bool {
        self.dpo || self.images
    }

    /// The Python packages that the job needs beyond those of any `Trainer`.
    pub(super) fn packages(self) -> &'static [&'static str] {
        match self {
            Self { images: true, .. } => &["trl", "pillow", "torchvision"],
            Self { dpo: true, .. } => &["trl"],
            _ => &[],
        }
    }

    pub(super) fn adapted(self, mut file: String) -> String {
        if self.images {
            file = file.replace("\npacking = false", "\nimages = true\npacking = false");
        }
        if self.dpo {
            file = file
                .replace("run finetune.toml", "run dpo.toml")
                .replace("dump_folder = \"outputs/finetune\"", "dump_folder = \"outputs/dpo\"")
                .replace("\n[optimizer]", &format!("\n{DPO}[optimizer]"))
                .replace(
                    "2e-4  # the default with LoRA; 2e-5",
                    "1e-5  # the default with LoRA; 1e-6",
                )
                .replace("\nepochs = 3", "\nepochs = 1");
        }
        file
    }
}

/// In doubt it does, so that the job says why not.
fn takes_images(model: &str) -> bool {
    let folder = hub::locate(model, None, hub::Files::Assets).ok();
    let file = folder.and_then(|it| std::fs::read(it.join(hub::CONFIG_FILE)).ok());
    file.and_then(|it| hub::parse(&it).ok()).is_none_or(|it| it["vision_config"].is_object())
}
