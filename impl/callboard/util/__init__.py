"""General-purpose utilities that know nothing about placement and import no other layer."""
