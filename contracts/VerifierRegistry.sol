// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ownable, Ownable2Step} from "@openzeppelin/contracts/access/Ownable2Step.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";

/// @title VerifierRegistry
/// @notice Lists the verifiers that the network trusts.
/// @dev The owner admits and removes verifiers. Its other powers are `Market.resolvePay` and a pool's `Approval`.
contract VerifierRegistry is Ownable2Step {
    using EnumerableSet for EnumerableSet.AddressSet;

    /// @notice When a verifier was removed, or 0. A removal is final, so a job that it has ended stays ended.
    mapping(address account => uint40) public removedAt;

    EnumerableSet.AddressSet private _admitted;

    event VerifierAdmitted(address indexed account);
    event VerifierRemoved(address indexed account);

    error AlreadyAdmitted(address account);
    error NotAdmitted(address account);
    error WasRemoved(address account);
    error OwnerIsRequired();

    /// @dev The market creates the registry.
    constructor(address owner_) Ownable(owner_) {}

    /// @notice Lets an account verify jobs and countersign reports.
    function admit(address account) external onlyOwner {
        if (removedAt[account] != 0) revert WasRemoved(account);
        if (!_admitted.add(account)) revert AlreadyAdmitted(account);
        emit VerifierAdmitted(account);
    }

    /// @notice Ends a verifier's jobs. The verifier can then neither record, settle, report nor countersign.
    function remove(address account) external onlyOwner {
        if (!_admitted.remove(account)) revert NotAdmitted(account);
        removedAt[account] = uint40(block.timestamp);
        emit VerifierRemoved(account);
    }

    /// @notice Returns the admitted verifiers. The order changes with each removal.
    function listVerifiers() external view returns (address[] memory) {
        return _admitted.values();
    }

    /// @notice Reverts unless an account is a verifier now.
    function requireAdmitted(address account) external view {
        if (!isAdmitted(account)) revert NotAdmitted(account);
    }

    /// @notice Tells whether an account is a verifier now.
    function isAdmitted(address account) public view returns (bool) {
        return _admitted.contains(account);
    }

    /// @notice Always reverts, because without an owner nobody could remove a verifier that lies.
    function renounceOwnership() public pure override {
        revert OwnerIsRequired();
    }
}
