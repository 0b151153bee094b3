"""Reference models (spec.model), the property catalogue (spec.catalogue) and wire contracts."""
