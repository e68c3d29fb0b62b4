// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Clones} from "@openzeppelin/contracts/proxy/Clones.sol";
import {Math} from "@openzeppelin/contracts/utils/math/Math.sol";
import {JobTerms} from "../core/libraries/JobTerms.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IPool} from "../interfaces/IPool.sol";
import {IPoolFactory} from "../interfaces/IPoolFactory.sol";
import {Bounds, Terms} from "../interfaces/Types.sol";
import {Pool} from "./Pool.sol";

/// @title PoolFactory
/// @notice Opens pools, and numbers them. See `IPoolFactory`.
contract PoolFactory is IPoolFactory {
    using JobTerms for Terms;

    /// @dev The smallest pledge is at least one in this many parts of the target, which bounds the list of backers.
    uint256 private constant MAX_PARTS = 10_000;
    uint256 private constant MAX_JOB_FILE_BYTES = 64 * 1024;
    uint256 private constant MAX_PROPOSAL_BYTES = 32 * 1024;

    IMarket public immutable market;
    address public immutable implementation;

    uint64 public poolCount;
    mapping(uint64 number => IPool pool) public poolByNumber;
    mapping(address account => uint64 number) public poolOfAccount;
    mapping(address organizer => mapping(bytes32 jobFile => uint64 number)) public poolOfJobFile;

    constructor(IMarket market_) {
        market = market_;
        implementation = address(new Pool(market_));
    }

    /// @inheritdoc IPoolFactory
    function open(
        Terms calldata terms,
        uint40 closesAt,
        uint128 minPledge,
        bytes calldata jobFile,
        bytes calldata proposal
    ) external returns (uint64 number) {
        _validate(terms, closesAt, minPledge);
        JobTerms.requireWithin("jobFile", jobFile.length, 1, MAX_JOB_FILE_BYTES);
        JobTerms.requireWithin("proposal", proposal.length, 1, MAX_PROPOSAL_BYTES);

        number = _register(IPool(Clones.clone(implementation)), terms.jobFile);
        emit PoolOpened(number, msg.sender, jobFile, proposal);
        poolByNumber[number].initialize(msg.sender, terms, closesAt, minPledge);
    }

    function _register(IPool pool, bytes32 jobFile) private returns (uint64 number) {
        number = ++poolCount;
        poolByNumber[number] = pool;
        poolOfAccount[address(pool)] = number;
        poolOfJobFile[msg.sender][jobFile] = number;
    }

    /// @dev Refuses a pool whose job the market would refuse, or that is reserved for some workers.
    function _validate(Terms memory terms, uint40 closesAt, uint128 minPledge) private view {
        uint128 target = market.budgetOf(terms);
        Bounds memory bounds = market.bounds();
        bounds.maxAllowedWorkers = 0;
        terms.deadline += uint40(block.timestamp);
        terms.validate(bounds, market.minStake(), market.minDeposit());
        market.registry().requireAdmitted(terms.verifier);
        JobTerms.requireWithin("closesAt", closesAt, block.timestamp + 1, block.timestamp + bounds.maxDuration);
        JobTerms.requireWithin("minPledge", minPledge, Math.ceilDiv(target, MAX_PARTS), target);
    }
}
