// The rights of the session. The page only hides what the API would refuse.

import { state } from "./api.js";

/** The roles in a project. Each includes the ones before it. @type {Api.ProjectRole[]} */
export const ROLES = ["viewer", "developer", "administrator"];

export const isOperator = () => state.session?.rights.mesh === "operator";

/** Returns false for a user who sees only some projects. */
export const seesMesh = () => !!state.session?.rights.mesh;

/**
 * Returns true if the user has `role` for an object.
 * @param {Api.ProjectRole} role
 * @param {string} name The object's name, or "" for any project.
 */
export const may = (role, name = "") =>
  isOperator() ||
  Object.entries(state.session?.rights.projects ?? {}).some(
    ([project, held]) => ROLES.indexOf(held) >= ROLES.indexOf(role) && (!name || owns(project, name)),
  );

/** @param {string} project @param {string} name */
export const owns = (project, name) => name.startsWith(project) && /^($|[-_./])/.test(name.slice(project.length));
