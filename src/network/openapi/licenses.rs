//! The licence notices that Swagger UI's scripts refer to.
//!
//! The archive in `utoipa-swagger-ui-vendored` lacks them, so these are copies from the npm package `swagger-ui-dist`.

/// Returns the notices in the file `name` of Swagger UI, if it is such a file.
pub(super) fn find(name: &str) -> Option<&'static str> {
    match name.strip_suffix(".js.LICENSE.txt")? {
        "swagger-ui-bundle" | "swagger-ui-es-bundle" => {
            Some(include_str!("licenses/swagger-ui-bundle.js.LICENSE.txt"))
        }
        "swagger-ui-es-bundle-core" => {
            Some(include_str!("licenses/swagger-ui-es-bundle-core.js.LICENSE.txt"))
        }
        "swagger-ui-standalone-preset" => {
            Some(include_str!("licenses/swagger-ui-standalone-preset.js.LICENSE.txt"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::SWAGGER_UI_CONFIG;
    use super::*;

    /// The release of `swagger-ui-dist` that the notices come from.
    const VERSION: &str = "5.32.6";

    fn script(name: &str) -> String {
        let file = utoipa_swagger_ui::serve(name, Arc::clone(&SWAGGER_UI_CONFIG)).unwrap().unwrap();
        assert!(!file.gzpipped);
        String::from_utf8_lossy(&file.bytes).into_owned()
    }

    #[test]
    fn swagger_ui_scripts_have_the_notices_that_they_refer_to() {
        let bundle = script("swagger-ui-bundle.js");
        let is_current = bundle.contains(&format!("PACKAGE_VERSION:\"{VERSION}\""));
        assert!(is_current, "Swagger UI has changed; copy the notices from its release of swagger-ui-dist");

        for text in [bundle, script("swagger-ui-standalone-preset.js")] {
            let (_, reference) = text.split_once("For license information please see ").unwrap();
            let (name, _) = reference.split_once(' ').unwrap();
            assert!(find(name).is_some_and(|notices| notices.contains("@license")), "{name}");
        }
    }
}
